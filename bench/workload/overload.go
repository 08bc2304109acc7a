package workload

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"gonum.org/v1/plot/plotter"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/report"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// The offered loads, as multiples of a system's capacity.
const (
	lightLoad = 0.7
	overload  = 3
	quietLoad = 0.1 // of the quiet principal
)

// bottlenecks maps the workloads of the overload benchmark to the titles of their plots.
var bottlenecks = map[string]string{
	"key": "The handler waits for 5 ms on one key",
	"cpu": "The handler computes, on many keys",
}

// overloadRun holds the settings of the overload benchmark, and the worst figures so far.
type overloadRun struct {
	window   time.Duration
	loads    []float64
	etcd     string
	progress io.Writer

	goodput, wasted, quiet, rejectedWhenLight float64
	disruptions                               uint64
}

// Overload plots goodput against open-loop load, and prints
// Understudy's figures as name=value lines.
func Overload(args []string, out, errOut io.Writer) (err error) {
	r := overloadRun{loads: []float64{lightLoad, 1.2, 2, overload}, progress: errOut, goodput: overload, quiet: 1}
	names := "key,cpu"
	path := filepath.Join(report.PlotsDir, "overload.svg")
	short := false
	err = cli.Parse("overload", args, errOut, func(f *flag.FlagSet) {
		f.DurationVar(&r.window, "window", 4*time.Second, "duration of each load; twice that at 3 times the capacity")
		f.StringVar(&names, "bottlenecks", names, "comma-separated `names`: key, cpu")
		f.StringVar(&path, "plot", path, "`file` for the plot")
		f.BoolVar(&short, "short", false, "measure only what the printed figures need, and plot nothing")
	}, func() error {
		unknown := slices.ContainsFunc(strings.Split(names, ","), func(n string) bool { return bottlenecks[n] == "" })
		return cli.ErrorIf(r.window <= 0 || unknown, "-window must be positive, and -bottlenecks must list key or cpu")
	})
	if err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(time.Minute + 100*r.window)
	defer cancel()
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	compared := []string{"understudy", "plain", "hashicorp"}
	r.etcd = etcd.Addr
	if short {
		compared = compared[:1]
		r.loads = []float64{lightLoad, overload}
	}
	var charts []report.Chart
	for bottleneck := range strings.SplitSeq(names, ",") {
		c := report.Chart{Title: bottlenecks[bottleneck], X: "offered load / capacity", Y: "goodput / capacity"}
		for _, name := range compared {
			s, _ := system.Find(bottleneck + "-" + name)
			points, err := r.sweep(ctx, s)
			if err != nil {
				return err
			}
			c.Lines = append(c.Lines, report.Line{Name: name, Points: points})
		}
		charts = append(charts, c)
	}
	fmt.Fprintf(out, "goodput_x_capacity_3x=%.2f\nexecuted_but_failed_share_3x=%.4f\nelections_and_evictions_3x=%d\n"+
		"quiet_principal_success_share=%.4f\nrejected_share_0.7x=%.4f\n",
		r.goodput, r.wasted, r.disruptions, r.quiet, r.rejectedWhenLight)
	if short {
		return nil
	}
	return report.WriteGrid(path, len(charts), charts)
}

// sweep measures a system's capacity in a closed loop, and returns its goodput at each load.
func (r *overloadRun) sweep(ctx context.Context, s system.System) (points plotter.XYs, err error) {
	const callers = 8
	f, err := fleet.Start(ctx, s, fleet.Config{Replicas: 3, Request: 100, Deadline: time.Second, Sessions: 2}, r.etcd)
	defer f.Stop()
	if err != nil {
		return nil, err
	}
	if _, _, err := f.Burst(ctx, callers, r.window/16); err != nil { // warms up
		return nil, err
	}
	began := time.Now()
	closed, _, err := f.Burst(ctx, callers, r.window/2)
	if err != nil {
		return nil, err
	}
	capacity := float64(closed.Calls) / time.Since(began).Seconds() // includes the work of the backups
	points = plotter.XYs{{}}
	for _, load := range r.loads {
		l := control.OpenLoad{Rate: load * capacity, For: r.window}
		if load == overload {
			l.For *= 2
		}
		step, err := offer(ctx, f, l, s.Workload.Tables || load != overload)
		if err != nil {
			return nil, err
		}
		goodput := float64(step.Main.InTime) / l.For.Seconds() / capacity
		fmt.Fprintf(r.progress, "%s at %.1f times %.0f calls/s: goodput %.2f, %+v\n", s.Name, load, capacity,
			goodput, step)
		points = append(points, plotter.XY{X: load, Y: goodput})
		switch {
		case !s.Workload.Tables:
		case load == lightLoad:
			r.rejectedWhenLight = max(r.rejectedWhenLight, float64(step.rejected)/float64(step.Main.Offered))
		case load == overload:
			r.goodput = min(r.goodput, goodput)
			r.wasted = max(r.wasted, 1-float64(step.Main.Succeeded)/float64(max(step.executed, 1)))
			l.QuietRate = quietLoad * capacity
			beside, err := offer(ctx, f, l, true)
			if err != nil {
				return nil, err
			}
			fmt.Fprintf(r.progress, "%s with a quiet principal: %+v\n", s.Name, beside)
			r.quiet = min(r.quiet, float64(beside.Quiet.Succeeded)/float64(max(beside.Quiet.Offered, 1)))
			r.disruptions = max(r.disruptions, step.disruptions+beside.disruptions)
		}
	}
	return points, nil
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
