package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/bench/growthnode"
	"github.com/understudy-rpc/understudy/bench/jobs"
	"github.com/understudy-rpc/understudy/transport"
)

// viewCommitsPart compares its operations with its first one.
const viewCommitsPart = "view-commits"

// measureViews measures the reads of views, which are the computed indexes and the sums of a table,
// in an unsharded service with the given number of rows.
func (t *growthTrial) measureViews(ctx context.Context, rows int) error {
	// The method FillReported stores rows in the table that has every kind of view.
	s, err := t.startFilled(ctx, "FillReported", rows)
	if err != nil {
		return err
	}
	return t.readViews(ctx, s, rows)
}

// measureShardViews is like measureViews for a shard. It first moves one slot with rows to another
// shard, because a read of a sum must exclude the slots that have left. A slot is a share of the
// keys, and the unit that moves between shards.
func (t *growthTrial) measureShardViews(ctx context.Context, rows int) error {
	const key = "moving"
	// The service has the shards s1 and s2, and s1 owns all slots at first.
	s, _, err := t.startShards(ctx)
	if err != nil {
		return err
	}
	// The second call stores 100 rows below key, so that the slot that moves is not empty.
	err = errors.Join(s.fill(ctx, "FillReported", rows),
		s.call(ctx, "FillReported", &jobs.Batch{Queue: key, Count: 100}))
	if err != nil {
		return err
	}
	// Run understudyctl to move the slot of key to s2.
	if _, err := t.runCommand(ctx, "shards", "move", s.name, s.name+".s2", "--key", key); err != nil {
		return err
	}
	return t.readViews(ctx, s, rows, transport.CallGroup(s.name+".s1"))
}

// readViews records the CPU time of each kind of read. A sum of depth 1 covers one queue, which is
// the call's key. A sum of depth 0 and the page cover all queues, so their calls have no key. opts
// apply only to those calls, which must name a shard if the service has several.
func (t *growthTrial) readViews(ctx context.Context, s *growthService, rows int, opts ...grpc.CallOption) error {
	// A sum is read so quickly that a short run would mostly measure the replicas' background work.
	const calls = 30_000
	read := func(operation, method string, opts ...grpc.CallOption) error {
		// repeat makes the calls after a warm-up, and records the CPU time of one as operation.
		return t.repeat(ctx, operation, growthCallers, calls, func(int) error {
			// The table has growthBatch rows in each queue, with priorities below 1000. A page
			// lists those below j's priority, so that must be high enough to fill it.
			queue := queueName(rand.N(max(rows/growthBatch, 1)))
			j := &jobs.Job{Queue: queue, Priority: 100 + rand.Uint32N(900)}
			// Empty discards the reply, whatever its type.
			return s.conn.Invoke(ctx, growthnode.Prefix+method, j, new(emptypb.Empty), opts...)
		})
	}
	return errors.Join(
		read("Read a sum of depth 1", "QueueTotal"),
		read("Read a sum of depth 0", "Total", opts...),
		read("Read a page of 20 rows", "RankedPage", opts...))
}

// measureViewCommits records the CPU time per replaced row, in tables that differ only in their
// index or view. Each call replaces many rows, so that the cost of the call hides no difference.
func (t *growthTrial) measureViewCommits(ctx context.Context, rows int) error {
	rows = max(rows, growthnode.RewrittenRows) // one call rewrites that many existing rows
	const rounds = 5
	// scale divides by the flag -shrink, for a quick test.
	calls := t.scale(200)
	s, err := t.startService(ctx)
	if err != nil {
		return err
	}

	// The service has the methods Fill<name> and Rewrite<name> for each of these tables.
	tables := []struct{ name, operation string }{
		{"Ranked", "Write a row with an index of a field"},
		{"Computed", "Write a row with a computed index"},
		{"Summed", "Write a row with a sum of depth 1"},
		{"AllSummed", "Write a row with a sum of depth 0"},
	}
	for _, table := range tables { // first, so that all are measured with the same heap
		if err := s.fill(ctx, "Fill"+table.name, rows); err != nil {
			return err
		}
	}

	// The tables take turns, so that a change of the machine's load affects all of them alike.
	sums := make([]growthResult, len(tables))
	for range rounds {
		for i, table := range tables {
			// measure divides the CPU time by the number of rows. One goroutine makes all calls.
			err := t.measure(ctx, table.operation, calls*growthnode.RewrittenRows, func() error {
				return inParallel(1, calls, func(_, _ int) error {
					return s.call(ctx, "Rewrite"+table.name, drawRewrite(rows))
				})
			})
			if err != nil {
				return err
			}

			// measure has appended its result to t.results. Accumulate the mean of the rounds,
			// which replaces those single results below.
			sums[i] = growthResult{table.operation, sums[i].each + t.results[len(t.results)-1].each/rounds}
		}
	}
	t.results = sums
	return nil
}

// drawRewrite returns a request that rewrites random rows of a table with the given size. The table
// has growthBatch rows in each queue, and the rewritten range lies within one queue.
func drawRewrite(rows int) *jobs.Job {
	queue := rand.N(max(rows/growthBatch, 1))
	id := rand.N(min(rows, growthBatch) - growthnode.RewrittenRows + 1)
	// The service rewrites RewrittenRows rows from Id on, with priorities that start at Priority.
	return &jobs.Job{Queue: queueName(queue), Id: uint64(id), Priority: rand.Uint32N(1000)}
}

// printViewRatios prints the CPU time of a write with each kind of view, relative to the first row
// of viewCommitsPart, which is a write with a plain index.
func (g *growth) printViewRatios() {
	var base *growthRow
	for _, r := range g.rows {
		// r.cpu has one time for each size in growthFactors, unless the part has failed.
		if r.part != viewCommitsPart || len(r.cpu) < len(growthFactors) {
			continue
		}
		if base == nil {
			base = r
			fmt.Fprintf(g.out, "\nAt each size, relative to %q:\n\n", base.operation)
			continue
		}

		fmt.Fprintf(g.out, "- %s:", r.operation)
		for i, cpu := range r.cpu {
			fmt.Fprintf(g.out, " %.2f", cpu.Seconds()/base.cpu[i].Seconds())
		}
		fmt.Fprintln(g.out)
	}
}
