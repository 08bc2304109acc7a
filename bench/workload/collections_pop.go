package workload

import (
	"context"
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/jobs"
)

// poppedRows is the number of rows that one call of Drain deletes.
const poppedRows = 4000

// measurePopLoop compares a scan for each deleted row with one scan for all. It does so for a table
// and for an index, and prints the larger ratio.
func (c *collections) measurePopLoop(ctx context.Context) error {
	calls := max(c.calls/10_000, 1)
	worst := 0.0
	for _, args := range [][]string{nil, {"-index"}} {
		g, err := c.start(ctx, args...)
		if err != nil {
			return err
		}
		byIndex := len(args) > 0
		loop, err := g.drain(ctx, calls, byIndex, false)
		if err != nil {
			return err
		}
		oneScan, err := g.drain(ctx, calls, byIndex, true)
		if err != nil {
			return err
		}
		fmt.Fprintf(c.progress, "CPU per call with index=%v: %v, in one scan %v\n", byIndex, loop, oneScan)
		worst = max(worst, loop.Seconds()/oneScan.Seconds())
	}
	fmt.Fprintf(c.out, "pop_loop_x_one_scan=%.2f\n", worst)
	return nil
}

// drain fills one queue for each call, and returns the replicas' CPU time per call of Drain.
func (g *jobGroup) drain(ctx context.Context, calls int, byIndex, oneScan bool) (time.Duration, error) {
	for i := range calls {
		if _, err := g.Fill(ctx, &jobs.Batch{Queue: fmt.Sprint("p", i), Count: poppedRows}); err != nil {
			return 0, err
		}
	}
	before, err := g.settle(ctx)
	if err != nil {
		return 0, err
	}
	for i := range calls {
		drained, err := g.Drain(ctx, &jobs.DrainRequest{Queue: fmt.Sprint("p", i), ByIndex: byIndex, OneScan: oneScan})
		if err != nil {
			return 0, err
		}
		if drained.Count != poppedRows {
			return 0, fmt.Errorf("a call has deleted %d rows, want %d", drained.Count, poppedRows)
		}
	}
	after, err := g.settle(ctx)
	return (after.CPU - before.CPU) / time.Duration(calls), err
}

func (*jobService) Fill(ctx context.Context, b *jobs.Batch) (*jobs.Reply, error) {
	for id := range uint64(b.Count) {
		job := &jobs.Job{Queue: b.Queue, Id: id, Priority: uint32(id * 7919 % 1000)}
		jobRows.Put(ctx, understudy.Key(b.Queue, id), job)
	}
	return new(jobs.Reply), nil
}

func (*jobService) Drain(ctx context.Context, req *jobs.DrainRequest) (*jobs.Batch, error) {
	scan := jobRows.Scan
	if req.ByIndex {
		scan = jobsByRank.Scan
	}
	drained := &jobs.Batch{Queue: req.Queue}
	for more := true; more; {
		more = false
		for key := range scan(ctx, understudy.Key(req.Queue)) {
			jobRows.Delete(ctx, key)
			drained.Count++
			if !req.OneScan {
				more = true
				break
			}
		}
	}
	return drained, nil
}
