package workload

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
)

const (
	suspension = 50 * time.Millisecond // of every 100
	// handoverPollInterval is the duration of each load while the benchmark awaits the handover.
	handoverPollInterval = time.Second
)

var suspendLoad = fleet.Load{Rate: 100}

// measureSuspension runs the base only once, because it waits for the whole timeout.
func (b *slowPrimaryBench) measureSuspension(ctx context.Context) (err error) {
	for run := range b.runs {
		fmt.Fprintf(b.out, "# run %d\n", run+1)
		err = errors.Join(err, b.runSuspension(ctx, atTree))
	}
	return errors.Join(err, b.runSuspension(ctx, atBase))
}

// runSuspension runs one trial, and prints its figures.
func (b *slowPrimaryBench) runSuspension(ctx context.Context, revision int) error {
	prefix := revisionPrefixes[revision]
	f, err := b.start(ctx, revision)
	defer f.Stop()
	if err != nil {
		return err
	}

	if _, _, err := f.Burst(ctx, 1, b.window/5); err != nil { // opens the connections
		return err
	}
	healthy, err := f.Call(ctx, suspendLoad, 2*b.window)
	if err != nil {
		return err
	}
	fmt.Fprintf(b.out, "%shealthy_p99_ms=%.1f\n", prefix, inMilliseconds(healthy.P99))

	before, err := f.Await(ctx, fleet.View.CheckFormed)
	if err != nil {
		return err
	}
	countChanges := watchPrimaries(ctx, f, before)
	defer countChanges()
	stopSuspending := keepSuspending(ctx, f.Servers[before.Leader()])
	defer stopSuspending()

	handedOver, err := b.awaitHandover(ctx, f, before.Leader(), prefix)
	if err != nil {
		return err
	}
	if handedOver {
		if err := b.measureRecovery(ctx, f, prefix); err != nil {
			return err
		}
	}

	stopSuspending()
	if err := b.finish(ctx, f); err != nil {
		return err
	}
	fmt.Fprintf(b.out, "%sprimary_changes=%d\n", prefix, countChanges())
	return nil
}

// keepSuspending suspends a process for half of the time. The returned function ends that, leaves
// the process running, and may be called more than once.
func keepSuspending(ctx context.Context, p *control.Child) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() {
		// A signal fails only if the process has exited, which the trial's last check reports.
		for ctx.Err() == nil {
			_ = p.Stop()
			_ = cli.Pause(ctx, suspension)
			_ = p.Continue()
			_ = cli.Pause(ctx, suspension)
		}
	})

	return func() {
		cancel()
		running.Wait()
	}
}

// awaitHandover loads the group until another server than the victim is the primary, or until the
// timeout. It prints the figures of that time, and reports whether the primary has changed.
func (b *slowPrimaryBench) awaitHandover(ctx context.Context, f *fleet.Fleet, victim int, prefix string) (bool, error) {
	// The victim is not asked, because the next load would then always begin as it resumes.
	backups := slices.Delete(slices.Clone(f.Servers), victim, victim+1)
	began := time.Now()
	var slow []time.Duration
	var last control.LoadReport
	handedOver := false
	for !handedOver && time.Since(began) < b.handoverTimeout {
		var err error
		if last, err = f.Call(ctx, suspendLoad, handoverPollInterval); err != nil {
			return false, err
		}
		slow = append(slow, last.Latencies...)

		if handedOver, err = includesPrimary(ctx, backups); err != nil {
			return false, err
		}
	}

	slices.Sort(slow)
	fmt.Fprintf(b.out, "%sslow_p99_ms=%.1f\n", prefix, inMilliseconds(stats.Quantile(slow, 0.99)))
	if !handedOver {
		fmt.Fprintf(b.out, "%shandover_s=never\n", prefix)
		return false, nil
	}
	fmt.Fprintf(b.out, "%shandover_s=%.0f\n", prefix, time.Since(began).Seconds())
	fmt.Fprintf(b.out, "%shandover_slowest_ms=%.1f\n", prefix, inMilliseconds(last.Max))
	return true, nil
}

// includesPrimary reports whether one of the servers is the primary.
func includesPrimary(ctx context.Context, servers []*control.Child) (bool, error) {
	var found atomic.Bool
	err := fleet.RequestAll(ctx, servers, control.Command{Do: control.DoStatus}, control.RequestTimeout,
		func(_ int, e control.Event) {
			if e.Server.Status.IsLeader {
				found.Store(true)
			}
		})
	return found.Load(), err
}

// measureRecovery prints the latency after the handover. It prints each window too, because the p99
// of the whole time could hide a short relapse.
func (b *slowPrimaryBench) measureRecovery(ctx context.Context, f *fleet.Fleet, prefix string) error {
	var all []time.Duration
	var worst time.Duration
	for began := time.Now(); time.Since(began) < b.recovery; {
		r, err := f.Call(ctx, suspendLoad, b.window)
		if err != nil {
			return err
		}
		all = append(all, r.Latencies...)
		worst = max(worst, r.P99)
		fmt.Fprintf(b.out, "# until %s: p50 %.1f ms, p99 %.1f ms, slowest %.1f ms\n", time.Now().Format(time.TimeOnly),
			inMilliseconds(r.P50), inMilliseconds(r.P99), inMilliseconds(r.Max))
	}

	slices.Sort(all)
	fmt.Fprintf(b.out, "%srecovered_p99_ms=%.1f\n", prefix, inMilliseconds(stats.Quantile(all, 0.99)))
	fmt.Fprintf(b.out, "%srecovered_worst_window_p99_ms=%.1f\n", prefix, inMilliseconds(worst))
	return nil
}
