package workload

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/jobs"
	"github.com/understudy-rpc/understudy/bench/node"
)

// ttlKeep is the term of the TTLs that must not end during the benchmark.
const ttlKeep = 48 * time.Hour

// measureTTLs prints the size and the CPU time of TTLs, and how they delay a task after a failover.
func (c *collections) measureTTLs(ctx context.Context) error {
	runs := make(chan time.Time, 100) // has room for repeated attempts
	provider := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { runs <- time.Now() }))
	defer provider.Close()

	g, err := c.startCommand(ctx, ttlReplicaName, "-provider", provider.URL)
	if err != nil {
		return err
	}
	fillTime, err := c.measureEndedTasks(ctx, g)
	if err != nil {
		return err
	}
	if err := c.measureKillToTask(ctx, g, runs); err != nil {
		return err
	}
	c.stopGroups()

	g, err = c.startCommand(ctx, ttlReplicaName, "-provider", provider.URL)
	if err != nil {
		return err
	}
	return c.measureExpiry(ctx, g, fillTime)
}

// writeTTLs calls a method of ttlService.
func (g *jobGroup) writeTTLs(ctx context.Context, method, queue string, count uint32, due time.Time) error {
	return g.conn.Invoke(ctx, method, &jobs.Timers{Queue: queue, Count: count, DueUnixUs: due.UnixMicro()},
		new(jobs.Reply))
}

// fillTTLs writes n keys of 30 bytes with a method of ttlService.
func (g *jobGroup) fillTTLs(ctx context.Context, method string, n int, due time.Time) error {
	return inParallel(2, n/timersPerQueue, func(_, i int) error {
		return g.writeTTLs(ctx, method, fmt.Sprintf("a%08d", i), timersPerQueue, due)
	})
}

// readHeap returns the primary's report with its live heap, once it has at least n timers.
func (g *jobGroup) readHeap(ctx context.Context, n int) (node.Report, error) {
	if _, err := g.settle(ctx); err != nil {
		return node.Report{}, err
	}
	if _, err := g.await(ctx, func(r node.Report) bool { return r.Timers >= n }); err != nil {
		return node.Report{}, err
	}
	return node.Ask(ctx, g.Replicas[g.Primary], node.Command{Do: node.DoCollect})
}

// measureEndedTasks adds c.timers ended tasks to the group, and returns how long that took.
func (c *collections) measureEndedTasks(ctx context.Context, g *jobGroup) (time.Duration, error) {
	before, err := g.readHeap(ctx, 0)
	if err != nil {
		return 0, err
	}
	began := time.Now()
	if err := g.fillTTLs(ctx, endTasksMethod, c.timers, began.Add(ttlKeep)); err != nil {
		return 0, err
	}
	took := time.Since(began)

	after, err := g.readHeap(ctx, before.Timers+c.timers)
	if err != nil {
		return 0, err
	}
	tasks := float64(c.timers)
	fmt.Fprintf(c.out, "ended_task_quota_bytes=%.0f\n", float64(after.StateBytes-before.StateBytes)/tasks)
	fmt.Fprintf(c.out, "ended_task_heap_bytes=%.0f\n", (float64(after.Heap)-float64(before.Heap))/tasks)
	return took, nil
}

// measureKillToTask kills the primary, and starts a task. runs receives the times of its attempts.
func (c *collections) measureKillToTask(ctx context.Context, g *jobGroup, runs <-chan time.Time) error {
	if _, err := g.settle(ctx); err != nil {
		return err
	}

	killed := time.Now()
	g.Replicas[g.Primary].Kill()
	if err := g.writeTTLs(ctx, startTasksMethod, "late", 1, killed); err != nil {
		return err
	}
	select {
	case ran := <-runs:
		fmt.Fprintf(c.out, "kill_to_task_ms=%.1f\n", inMilliseconds(ran.Sub(killed)))
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// measureExpiry adds c.timers rows to an empty group, and lets them end together. fillTime is an
// estimate of how long adding them takes.
func (c *collections) measureExpiry(ctx context.Context, g *jobGroup, fillTime time.Duration) (err error) {
	// If a row has ended before the last one was written, write them all again with a later time.
	var due time.Time
	var full node.View
	for lead := fillTime*3/2 + 2*time.Second; time.Now().After(due); lead *= 2 {
		due = time.Now().Add(lead)
		if err := g.fillTTLs(ctx, putExpiringMethod, c.timers, due); err != nil {
			return err
		}
		if full, err = g.Await(ctx, node.View.IsFormed); err != nil {
			return err
		}
	}
	time.Sleep(time.Until(due) - 2*time.Second) // a scan for the earliest TTLs begins within those 2 s

	// A new primary may report no timers yet, so wait for the rows instead.
	first, err := g.Await(ctx, node.View.IsFormed)
	last := first
	for err == nil && last.Primary.StateBytes > 0 {
		time.Sleep(200 * time.Millisecond)
		last, err = g.Await(ctx, node.View.IsFormed)
	}
	if err != nil {
		return err
	}

	fmt.Fprintf(c.out, "ttl_row_quota_bytes=%.0f\n", float64(full.Primary.StateBytes)/float64(c.timers))
	fmt.Fprintf(c.out, "ttl_expiry_cpu_us=%.1f\n", stats.Microseconds(last.CPU-first.CPU)/float64(c.timers))
	return nil
}
