package fleet

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/meter"
)

// Load describes the calls of one window. Either Callers or Rate is set.
type Load struct {
	Callers int           // each has one call in flight
	Rate    float64       // calls per second, with Poisson arrivals
	WarmUp  time.Duration // unmeasured load before the window
	For     time.Duration
}

// Burst generates load for d, then waits until every server has executed it, so that the backups'
// work is included in the cost. It tolerates duplicates if the client of a Raft system retries.
// It cannot wait for the servers of an external system.
func (f *Fleet) Burst(ctx context.Context, callers int, d time.Duration) (control.LoadReport, View, error) {
	return f.generate(ctx, Load{Callers: callers}, d)
}

// Call generates l's kind of load for d, and returns as soon as the client has its replies. It asks
// no server, so a slow one cannot delay the next load.
func (f *Fleet) Call(ctx context.Context, l Load, d time.Duration) (control.LoadReport, error) {
	e, err := f.Client.Request(ctx, control.Command{Do: control.DoLoad, Callers: l.Callers, Rate: l.Rate, For: d},
		d+LoadTimeout)
	if err != nil {
		return control.LoadReport{}, err
	}
	if e.Load == nil || e.Load.Calls == 0 {
		return control.LoadReport{}, fmt.Errorf("%s: the callers made no call", f.Client.Name)
	}
	if !f.System.Workload.ReadOnly {
		f.Expect.Adds += uint64(e.Load.Calls)
		f.Expect.Sum += e.Load.Sum
	}
	return *e.Load, nil
}

// generate is Burst for either kind of load.
func (f *Fleet) generate(ctx context.Context, l Load, d time.Duration) (control.LoadReport, View, error) {
	r, err := f.Call(ctx, l, d)
	if err != nil {
		return r, nil, err
	}

	ctx, cancel := context.WithTimeoutCause(ctx, settleTimeout, errors.New("servers did not catch up"))
	defer cancel()
	if f.System.External {
		v, err := f.View(ctx)
		return r, v, err
	}
	if f.System.Raft && f.cfg.Attempt > 0 {
		v, err := f.Await(ctx, func(v View) error {
			return errors.Join(v.CheckFormed(), v.checkConverged(f.Expect.Adds))
		})
		if err == nil {
			f.Expect.Adds = v[0].State.Adds
			f.Expect.Sum = v[0].State.Sum
		}
		return r, v, err
	}
	v, err := f.Await(ctx, func(v View) error {
		return errors.Join(v.CheckFormed(), f.checkApplied(v))
	})
	return r, v, err
}

// checkApplied returns nil if every server has done its part of the calls so far.
func (f *Fleet) checkApplied(v View) error {
	isApplying := f.System.Workload.Ordinary && !v.haveExecutedEqually()
	return errors.Join(v.checkExecuted(f.Expect.Adds, f.System.Passive),
		cli.ErrorIf(isApplying, "a backup has yet to apply some outcomes"))
}

// Window holds the measurements of one burst of calls.
type Window struct {
	System  string    `json:"system"`
	Callers int       `json:"callers"`
	At      time.Time `json:"at"`
	control.LoadReport
	Client  meter.Usage `json:"client"`
	Primary meter.Usage `json:"primary"`
	Backups meter.Usage `json:"backups"` // sum over all backups
	// Network traffic. ToPrimary and ToBackups are measured at the client.
	ToPrimary      meter.Traffic `json:"to_primary"`
	ToBackups      meter.Traffic `json:"to_backups"`
	BetweenServers meter.Traffic `json:"between_servers"`
	// Harness is the usage of this process, including the embedded etcd that all systems share.
	Harness meter.Usage   `json:"rest"`
	Took    time.Duration `json:"took"` // includes waiting for the backups to catch up
}

// ErrDisturbed invalidates a window in which an event such as an eviction or failover occurred.
var ErrDisturbed = errors.New("group changed during the measurement")

// Window warms up, then measures a burst of duration d.
func (f *Fleet) Window(ctx context.Context, callers int, warmUp, d time.Duration) (Window, error) {
	return f.Measure(ctx, Load{Callers: callers, WarmUp: warmUp, For: d})
}

// Measure measures one window of l.
func (f *Fleet) Measure(ctx context.Context, l Load) (Window, error) {
	_, v, err := f.generate(ctx, l, l.WarmUp)
	if err != nil {
		return Window{}, err
	}
	started := time.Now()
	before, err := f.Usage(ctx)
	if err != nil {
		return Window{}, err
	}
	r, after, err := f.generate(ctx, l, l.For)
	if err != nil {
		return Window{}, err
	}
	now, err := f.Usage(ctx)
	if err != nil {
		return Window{}, err
	}
	w := Window{System: f.System.Name, Callers: l.Callers, At: started, LoadReport: r, Took: time.Since(started)}
	leader := after.Leader()
	for i := range f.Servers {
		u := now.Servers[i].Since(before.Servers[i])
		if i == leader {
			w.Primary = u
		} else {
			w.Backups = w.Backups.Plus(u)
		}
		w.BetweenServers = w.BetweenServers.Plus(u.Flows.Peers)
	}
	w.Client, w.Harness = now.Client.Since(before.Client), now.harness.Since(before.harness)
	for addr, t := range w.Client.Flows.Dialled {
		if addr == after[leader].Addr {
			w.ToPrimary = w.ToPrimary.Plus(t)
		} else {
			w.ToBackups = w.ToBackups.Plus(t)
		}
	}
	if Disturbed(v, after) {
		return w, ErrDisturbed
	}
	return w, nil
}

// Reading holds the cumulative usage of all processes, sampled between bursts.
type Reading struct {
	Servers         []meter.Usage
	Client, harness meter.Usage
}

// Usage returns the usage of all processes since their start.
func (f *Fleet) Usage(ctx context.Context) (Reading, error) {
	r := Reading{Servers: make([]meter.Usage, len(f.Servers))}
	into := []*meter.Usage{}
	for i := range f.Servers {
		into = append(into, &r.Servers[i])
	}
	into = append(into, &r.Client)
	err := f.each(ctx, control.Command{Do: control.DoUsage}, func(i int, e control.Event) {
		if e.Usage != nil {
			*into[i] = *e.Usage
		}
	})
	if err != nil {
		return r, err
	}
	r.harness, err = meter.ReadUsage(nil)
	return r, err
}

// Profile profiles every process during one burst and writes the files to dir.
func (f *Fleet) Profile(ctx context.Context, dir string, callers int, warmUp, d time.Duration) error {
	_, v, err := f.Burst(ctx, callers, warmUp)
	if err != nil {
		return err
	}
	parts := []string{}
	backups := 0
	for i := range f.Servers {
		if i == v.Leader() {
			parts = append(parts, "primary")
			continue
		}
		backups++
		parts = append(parts, fmt.Sprintf("backup%d", backups))
	}
	parts = append(parts, "client")
	for i, p := range f.processes() {
		path := filepath.Join(dir, fmt.Sprintf("%s-%d-%s", f.System.Name, callers, parts[i]))
		if _, err := p.Request(ctx, control.Command{Do: control.DoStartProfile, Path: path},
			control.RequestTimeout); err != nil {
			return err
		}
	}
	_, after, err := f.Burst(ctx, callers, d)
	if err != nil {
		return err
	}
	if err := f.each(ctx, control.Command{Do: control.DoStopProfile}, func(int, control.Event) {}); err != nil {
		return err
	}
	if Disturbed(v, after) {
		return ErrDisturbed
	}
	return nil
}

// AwaitIdle waits until the servers use less than a fifth of a core, so that their background work
// does not slow down another system. It returns their total usage.
func (f *Fleet) AwaitIdle(ctx context.Context) (total meter.Usage, err error) {
	const interval = 50 * time.Millisecond
	for deadline := time.Now().Add(settleTimeout); err == nil; err = cli.Pause(ctx, interval) {
		r, err := f.Usage(ctx)
		before := total
		total = meter.Usage{}
		for _, u := range r.Servers {
			total = total.Plus(u)
		}
		if err != nil || total.CPU()-before.CPU() < interval/5 || time.Now().After(deadline) {
			return total, err
		}
	}
	return total, err
}

// All returns the combined usage of the client and all servers.
func (w Window) All() meter.Usage { return w.Client.Plus(w.Primary).Plus(w.Backups) }

// PeakMiB returns the largest peak resident set size of the servers.
func (f *Fleet) PeakMiB(ctx context.Context) (uint64, error) {
	peaks := make([]uint64, len(f.Servers))
	err := f.EachServer(ctx, control.Command{Do: control.DoPeak}, control.RequestTimeout, func(i int, e control.Event) {
		peaks[i] = e.Memory
	})
	return slices.Max(peaks) >> 20, err
}

// YCSB sends the client a command, and waits until every server has executed the resulting writes.
func (f *Fleet) YCSB(ctx context.Context, c control.Command) (control.YCSBReport, error) {
	e, err := f.Client.Request(ctx, c, c.For+2*LoadTimeout)
	if err != nil {
		return control.YCSBReport{}, err
	}
	f.Expect.Adds += uint64(e.YCSB.Writes)
	ctx, cancel := context.WithTimeoutCause(ctx, settleTimeout, errors.New("servers did not catch up"))
	defer cancel()
	_, err = f.Await(ctx, func(v View) error {
		err := f.checkApplied(v)
		// The count is not part of a table, so a replica that has fetched a checkpoint has lost it.
		if err != nil && !f.System.Raft && v.events() != f.startEvents && v.haveExecutedEqually() {
			f.Rejoined = true
			err = nil
		}
		return errors.Join(v.CheckFormed(), err)
	})
	for _, p := range f.Servers {
		if err != nil {
			err = fmt.Errorf("%w\nlog of %s:\n%s", err, p.Name, p.Log())
		}
	}
	return *e.YCSB, err
}
