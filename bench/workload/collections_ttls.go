package workload

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/jobs"
	"github.com/understudy-rpc/understudy/bench/ttlnode"
)

// ttlKeep is the term of the TTLs that must not end during the benchmark.
const ttlKeep = 48 * time.Hour

// A ttlPair has a group of ttlnode for each revision, at the indexes atBase and atTree.
type ttlPair [2]*jobGroup

// measureTTLs prints the size and the CPU time of TTLs, and how they delay a task after a failover.
// All are relative to c.base, so it does nothing without one.
func (c *collections) measureTTLs(ctx context.Context) error {
	if c.base == "" {
		return nil
	}
	dir, err := os.MkdirTemp("", "bench-ttls-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)

	programs, err := buildPackage(ctx, dir, c.base, "./ttlnode/cmd", "ttlnode")
	if err != nil {
		return err
	}
	return c.compareTTLs(ctx, programs)
}

func (c *collections) compareTTLs(ctx context.Context, programs [2]string) error {
	runs := make(chan time.Time, 100) // has room for repeated attempts
	provider := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { runs <- time.Now() }))
	defer provider.Close()

	groups, err := c.startTTLPair(ctx, programs, provider.URL)
	if err != nil {
		return err
	}
	if err := c.compareWrites(ctx, groups, "write_cpu_x_before", ttlnode.Put); err != nil {
		return err
	}
	if err := c.compareWrites(ctx, groups, "ttl_renewal_cpu_x_before", ttlnode.PutExpiring); err != nil {
		return err
	}
	fillTime, err := c.compareEndedTasks(ctx, groups)
	if err != nil {
		return err
	}
	if err := c.compareFailovers(ctx, groups, runs); err != nil {
		return err
	}
	c.stopGroups()

	groups, err = c.startTTLPair(ctx, programs, provider.URL)
	if err != nil {
		return err
	}
	return c.compareExpiries(ctx, groups, fillTime)
}

func (c *collections) startTTLPair(ctx context.Context, programs [2]string, provider string) (p ttlPair, err error) {
	for i, program := range programs {
		if p[i], err = c.startCommand(ctx, program, ttlnode.Name, "-provider", provider); err != nil {
			return p, err
		}
	}
	return p, nil
}

// each calls f for both groups at once, so that other load on the machine affects them alike.
func (p ttlPair) each(f func(revision int, g *jobGroup) error) error {
	return inParallel(len(p), len(p), func(_, i int) error { return f(i, p[i]) })
}

// printRatio prints a figure of the working tree relative to that of the base.
func (c *collections) printRatio(name, unit string, values [2]float64) {
	fmt.Fprintf(c.progress, "%s: %.1f %s now, %.1f before\n", name, values[atTree], unit, values[atBase])
	fmt.Fprintf(c.out, "%s=%.3f\n", name, values[atTree]/values[atBase])
}

// writeTTLs calls a method of ttlnode.
func (g *jobGroup) writeTTLs(ctx context.Context, method, queue string, count uint32, due time.Time) error {
	return g.conn.Invoke(ctx, method, &jobs.Timers{Queue: queue, Count: count, DueUnixUs: due.UnixMicro()},
		new(jobs.Reply))
}

// fillTTLs writes n keys of 30 bytes with a method of ttlnode.
func (g *jobGroup) fillTTLs(ctx context.Context, method string, n int, due time.Time) error {
	return inParallel(2, n/timersPerQueue, func(_, i int) error {
		return g.writeTTLs(ctx, method, fmt.Sprintf("a%08d", i), timersPerQueue, due)
	})
}

// compareWrites compares the CPU time of calls that each replace the row that was written longest
// ago.
func (c *collections) compareWrites(ctx context.Context, groups ttlPair, name, method string) error {
	write := func(g *jobGroup, ctx context.Context, n int) error {
		return inParallel(jobCallers, n, func(caller, _ int) error {
			g.lastID[caller]++
			queue := fmt.Sprintf("w%02d%06d", caller, g.lastID[caller]%jobsPerQueue)
			return g.writeTTLs(ctx, method, queue, 1, time.Now().Add(ttlKeep))
		})
	}
	return c.compareCPU(ctx, name, groups[atTree], groups[atBase], c.calls, write)
}

// readHeap returns the primary's report with its live heap, once it has at least n timers.
func (g *jobGroup) readHeap(ctx context.Context, n int) (jobReport, error) {
	if _, err := g.settle(ctx); err != nil {
		return jobReport{}, err
	}
	s, err := g.await(ctx, func(s jobGroupState) bool { return s.Timers >= n })
	if err != nil {
		return jobReport{}, err
	}
	return g.replicas[s.primary].Call(ctx, control.Command{Do: control.DoMemory})
}

// compareEndedTasks adds c.timers ended tasks to each group, and returns how long that took.
func (c *collections) compareEndedTasks(ctx context.Context, groups ttlPair) (time.Duration, error) {
	var quota, heap [2]float64
	var took [2]time.Duration
	if err := groups.each(func(revision int, g *jobGroup) error {
		before, err := g.readHeap(ctx, 0)
		if err != nil {
			return err
		}
		began := time.Now()
		if err := g.fillTTLs(ctx, ttlnode.EndTasks, c.timers, began.Add(ttlKeep)); err != nil {
			return err
		}
		took[revision] = time.Since(began)

		after, err := g.readHeap(ctx, before.Timers+c.timers)
		quota[revision] = float64(after.StateBytes-before.StateBytes) / float64(c.timers)
		heap[revision] = (float64(after.Heap) - float64(before.Heap)) / float64(c.timers)
		return err
	}); err != nil {
		return 0, err
	}

	c.printRatio("ended_task_quota_x_before", "bytes", quota)
	c.printRatio("ended_task_heap_x_before", "bytes", heap)
	return max(took[0], took[1]), nil
}

// compareFailovers kills each primary, and starts a task. runs receives the times of its attempts.
func (c *collections) compareFailovers(ctx context.Context, groups ttlPair, runs chan time.Time) error {
	var tookMs [2]float64
	for revision, g := range groups {
		s, err := g.settle(ctx)
		if err != nil {
			return err
		}

		killed := time.Now()
		g.replicas[s.primary].Kill()
		if err := g.writeTTLs(ctx, ttlnode.StartTasks, "late", 1, killed); err != nil {
			return err
		}
		for ran := killed; !ran.After(killed); { // skips any repeated attempt of the other group
			select {
			case ran = <-runs:
				tookMs[revision] = ran.Sub(killed).Seconds() * 1e3
			case <-ctx.Done():
				return context.Cause(ctx)
			}
		}
		g.stop()
	}

	c.printRatio("kill_to_task_x_before", "ms", tookMs)
	return nil
}

// compareExpiries adds c.timers rows to each of the empty groups, and lets them end together.
// fillTime is an estimate of how long adding them takes.
func (c *collections) compareExpiries(ctx context.Context, groups ttlPair, fillTime time.Duration) error {
	// If a row has ended before the last one was written, write them all again with a later time.
	var due time.Time
	var full [2]jobGroupState
	for lead := fillTime*3/2 + 2*time.Second; time.Now().After(due); lead *= 2 {
		due = time.Now().Add(lead)
		if err := groups.each(func(revision int, g *jobGroup) (err error) {
			fillErr := g.fillTTLs(ctx, ttlnode.PutExpiring, c.timers, due)
			full[revision], err = g.await(ctx, func(jobGroupState) bool { return true })
			return errors.Join(fillErr, err)
		}); err != nil {
			return err
		}
	}
	time.Sleep(time.Until(due) - 2*time.Second) // a scan for the earliest TTLs begins within those 2 s

	var quota, cpuUs [2]float64
	if err := groups.each(func(revision int, g *jobGroup) error {
		first, err := g.await(ctx, func(jobGroupState) bool { return true })
		last := first

		// A new primary of the base may report no timers yet, so wait for the rows instead.
		for err == nil && last.StateBytes > 0 {
			time.Sleep(200 * time.Millisecond)
			last, err = g.await(ctx, func(jobGroupState) bool { return true })
		}
		quota[revision] = float64(full[revision].StateBytes) / float64(c.timers)
		cpuUs[revision] = (last.CPU - first.CPU).Seconds() * 1e6 / float64(c.timers)
		return err
	}); err != nil {
		return err
	}

	c.printRatio("ttl_row_quota_x_before", "bytes", quota)
	c.printRatio("ttl_expiry_cpu_x_before", "µs", cpuUs)
	return nil
}
