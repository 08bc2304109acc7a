package workload

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/system"
)

// The offered loads, as multiples of a system's capacity.
const (
	lightLoad = 0.7
	overload  = 3
	quietLoad = 0.1 // of the quiet principal
)

// offeredTimeout is the timeout of the offered calls. The closed loop has a longer one, because a
// single rejection fails it, and a slow machine needs most of this time to serve its callers.
const offeredTimeout = time.Second

// bottlenecks are the workloads of the overload benchmark.
var bottlenecks = []figureRow{
	{"key", "The handler waits for 5 ms on one key"},
	{"cpu", "The handler computes, on 1,024 keys"},
}

var overloadedSystems = []string{"understudy", "plain", "hashicorp"}

func goodputName(bottleneck, system string) string {
	return bottleneck + "_" + system + "_goodput_x_capacity"
}

// overloadRun holds the settings of the overload benchmark, and Understudy's worst figures so far.
type overloadRun struct {
	window   time.Duration
	etcd     string
	progress io.Writer

	wasted, quiet, rejectedWhenLight float64
	disruptions                      uint64
}

// Overload prints the goodput at three times the capacity as name=value lines.
//
// It measures each system's capacity with 8 callers in a closed loop. It then offers 0.7 and three
// times that, with Poisson arrivals and a deadline of 1 s. The handler either sleeps for 5 ms on
// one key, or computes for a few milliseconds on one of 1,024 keys. The figures include the onset
// of the load.
//
// All figures but the first are Understudy's, with the worse of the two handlers:
//
//   - HANDLER_SYSTEM_goodput_x_capacity: Successes per second at three times the capacity, divided
//     by the capacity.
//   - executed_but_failed_share_3x: The share of the executed calls whose callers received an
//     error.
//   - elections_and_evictions_3x: Their number, in this run and the next.
//   - quiet_principal_success_share: The successes of a second principal, which offers a tenth of
//     the capacity on the same keys.
//   - rejected_share_0.7x: Rejections per call at 70 % of the capacity, including those that the
//     client has retried.
func Overload(args []string, out, errOut io.Writer) error {
	r := overloadRun{progress: errOut, quiet: 1}
	err := cli.Parse("overload", args, errOut, func(f *flag.FlagSet) {
		f.DurationVar(&r.window, "window", 4*time.Second, "duration of the light load; the overload takes twice that")
	}, func() error { return cli.ErrorIf(r.window <= 0, "-window must be positive") })
	if err != nil {
		return err
	}

	return observe(5*time.Minute+100*r.window, out, func(ctx context.Context, etcd string) error {
		r.etcd = etcd
		return r.run(ctx, out)
	})
}

func (r *overloadRun) run(ctx context.Context, out io.Writer) error {
	for _, b := range bottlenecks {
		for _, name := range overloadedSystems {
			s, _ := system.Find(b.name + "-" + name)
			goodput, err := r.measure(ctx, s)
			if err != nil {
				return err
			}
			fmt.Fprintf(out, "%s=%.2f\n", goodputName(b.name, name), goodput)
		}
	}

	_, err := fmt.Fprintf(out, "executed_but_failed_share_3x=%.4f\nelections_and_evictions_3x=%d\n"+
		"quiet_principal_success_share=%.4f\nrejected_share_0.7x=%.4f\n",
		r.wasted, r.disruptions, r.quiet, r.rejectedWhenLight)
	return err
}

// measure finds a system's capacity in a closed loop, and returns its goodput under overload,
// relative to that capacity.
func (r *overloadRun) measure(ctx context.Context, s system.System) (goodput float64, _ error) {
	const callers = 8
	cfg := fleet.Config{Replicas: 3, Request: 100, Deadline: 10 * time.Second, Sessions: 2}
	f, err := fleet.Start(ctx, s, cfg, r.etcd)
	defer f.Stop()
	if err != nil {
		return 0, err
	}
	if _, _, err := f.Burst(ctx, callers, r.window/16); err != nil { // warms up
		return 0, err
	}

	began := time.Now()
	closed, _, err := f.Burst(ctx, callers, r.window/2)
	if err != nil {
		return 0, err
	}
	capacity := float64(closed.Calls) / time.Since(began).Seconds() // includes the work of the backups

	l := control.OpenLoad{Rate: lightLoad * capacity, For: r.window, Timeout: offeredTimeout}
	light, err := offer(ctx, f, l, true)
	if err != nil {
		return 0, err
	}

	// The other systems would need a long time to work off their queues.
	isUnderstudy := s.Workload.Tables
	l = control.OpenLoad{Rate: overload * capacity, For: 2 * r.window, Timeout: offeredTimeout}
	heavy, err := offer(ctx, f, l, isUnderstudy)
	if err != nil {
		return 0, err
	}
	fmt.Fprintf(r.progress, "%s at %d times %.0f calls/s: %v\n", s.Name, overload, capacity, heavy)
	goodput = float64(heavy.Main.InTime) / l.For.Seconds() / capacity
	if !isUnderstudy {
		return goodput, nil
	}

	l.QuietRate = quietLoad * capacity
	beside, err := offer(ctx, f, l, true)
	if err != nil {
		return 0, err
	}
	fmt.Fprintf(r.progress, "%s with a quiet principal: %v\n", s.Name, beside)

	r.rejectedWhenLight = max(r.rejectedWhenLight, float64(light.rejected)/float64(light.Main.Offered))
	r.wasted = max(r.wasted, 1-float64(heavy.Main.Succeeded)/float64(max(heavy.executed, 1)))
	r.quiet = min(r.quiet, float64(beside.Quiet.Succeeded)/float64(max(beside.Quiet.Offered, 1)))
	r.disruptions = max(r.disruptions, heavy.disruptions+beside.disruptions)
	return goodput, nil
}

// loadStep is the result of one open-loop load. The servers report the unexported fields.
type loadStep struct {
	control.OpenReport
	executed, rejected, disruptions uint64
	cpu                             []time.Duration // of each server, and of the client
}

func (s loadStep) String() string {
	text := fmt.Sprintf("%+v, %d executed, %d rejections, %d elections and evictions, CPU time %v", s.Main,
		s.executed, s.rejected, s.disruptions, s.cpu)
	if s.Quiet.Offered > 0 {
		text += fmt.Sprintf("; quiet %+v", s.Quiet)
	}
	return text
}

// offer applies a load to f. If drain is set, it then waits until the servers are idle.
func offer(ctx context.Context, f *fleet.Fleet, l control.OpenLoad, drain bool) (step loadStep, err error) {
	before, err := f.View(ctx)
	if err != nil {
		return step, err
	}
	usedBefore, err := f.Usage(ctx)
	if err != nil {
		return step, err
	}
	e, err := f.Client.Request(ctx, control.Command{Do: control.DoOffer, Open: l}, l.For+fleet.LoadTimeout)
	if err != nil {
		return step, err
	}
	used, err := f.Usage(ctx)
	if err != nil {
		return step, err
	}
	for i, u := range append(used.Servers, used.Client) {
		u = u.Since(append(usedBefore.Servers, usedBefore.Client)[i])
		step.cpu = append(step.cpu, (u.User + u.System).Round(time.Millisecond))
	}
	step.OpenReport = *e.Open
	if !drain {
		return step, nil
	}
	var executed uint64
	var changedAt time.Time
	after, err := f.Await(ctx, func(v fleet.View) error {
		var sum uint64
		for _, server := range v {
			sum += server.State.Adds
		}
		if sum != executed || changedAt.IsZero() {
			executed = sum
			changedAt = time.Now()
		}
		return errors.Join(v.CheckFormed(),
			cli.ErrorIf(time.Since(changedAt) < 10*fleet.PollInterval, "calls are running"))
	})
	if err != nil {
		return step, err
	}
	step.disruptions = after.Primary().Status.Epoch - before[max(before.Leader(), 0)].Status.Epoch
	for i, server := range after {
		step.executed = max(step.executed, server.State.Adds-before[i].State.Adds)
		step.rejected += server.Status.Rejections - before[i].Status.Rejections
		step.disruptions += server.Status.Evictions - before[i].Status.Evictions
	}
	return step, nil
}
