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

func (t *growthTrial) measureViews(ctx context.Context, rows int) error {
	s, err := t.startFilled(ctx, "FillReported", rows)
	if err != nil {
		return err
	}
	return t.readViews(ctx, s, rows)
}

// measureShardViews reads the views of a shard that has given one slot with rows to another.
func (t *growthTrial) measureShardViews(ctx context.Context, rows int) error {
	const key = "moving"
	s, _, err := t.startShards(ctx)
	if err != nil {
		return err
	}
	err = errors.Join(s.fill(ctx, "FillReported", rows),
		s.call(ctx, "FillReported", &jobs.Batch{Queue: key, Count: 100}))
	if err != nil {
		return err
	}
	if _, err := t.runCommand(ctx, "shards", "move", s.name, s.name+".s2", "--key", key); err != nil {
		return err
	}
	return t.readViews(ctx, s, rows, transport.CallGroup(s.name+".s1"))
}

// readViews records the CPU time of each kind of read. The options apply to calls without a key.
func (t *growthTrial) readViews(ctx context.Context, s *growthService, rows int, opts ...grpc.CallOption) error {
	readAll := func(operation, method string) error {
		return t.repeat(ctx, operation, growthCallers, 5000, func(int) error {
			j := &jobs.Job{Priority: 100 + rand.Uint32N(900)} // a full page follows it
			return s.conn.Invoke(ctx, growthnode.Prefix+method, j, new(emptypb.Empty), opts...)
		})
	}
	return errors.Join(
		t.repeatOnRows(ctx, s, "Read a sum of depth 1", "QueueTotal", rows),
		readAll("Read a sum of depth 0", "Total"),
		readAll("Read a page of 20 rows", "RankedPage"))
}

// measureViewCommits records the CPU time per replaced row, in tables that differ only in their
// index or view. Each call replaces many rows, so that the cost of the call hides no difference.
func (t *growthTrial) measureViewCommits(ctx context.Context, rows int) error {
	rows = max(rows, growthnode.RewrittenRows)
	calls := t.scale(1000)
	s, err := t.startService(ctx)
	if err != nil {
		return err
	}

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

	for _, table := range tables {
		err := t.measure(ctx, table.operation, calls*growthnode.RewrittenRows, func() error {
			return inParallel(1, calls, func(_, _ int) error {
				queue := rand.N(max(rows/growthBatch, 1))
				id := rand.N(min(rows, growthBatch) - growthnode.RewrittenRows + 1)
				first := &jobs.Job{Queue: queueName(queue), Id: uint64(id), Priority: rand.Uint32N(1000)}
				return s.call(ctx, "Rewrite"+table.name, first)
			})
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// printViewRatios prints what each write of viewCommitsPart costs in relation to the first.
func (g *growth) printViewRatios() {
	var base *growthRow
	for _, r := range g.rows {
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
