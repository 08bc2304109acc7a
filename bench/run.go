package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"time"

	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// maxRetries limits how often a measurement is repeated because the group changed during it.
const maxRetries = 3

// bench is one run of the benchmark.
type bench struct {
	cfg      config
	progress io.Writer
	report   report
	etcd     *etcdnode.Node
	fleets   []*fleet // the first is plain gRPC
	plain    *fleet
}

// run starts all systems and measures them in rounds. Each window lies between two plain gRPC
// windows, so that ratios compare measurements taken under the same conditions.
func (b *bench) run(ctx context.Context) (err error) {
	if b.cfg.Profile != "" {
		if b.cfg.Profile, err = filepath.Abs(b.cfg.Profile); err != nil {
			return err
		}
	}
	b.report.Begun, b.report.LoadBefore = time.Now(), loadAverage()
	if b.etcd, err = etcdnode.Start(ctx, etcdnode.Config{}); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, b.etcd.Stop()) }()
	b.fleets, err = startFleets(ctx, append([]string{systems[0].name}, b.cfg.Systems...), b.cfg, b.etcd.Addr)
	defer stopFleets(b.fleets)
	if err != nil {
		return err
	}
	b.plain = b.fleets[0]
	if err := b.rounds(ctx); err != nil {
		return err
	}
	if b.cfg.Profile != "" {
		for _, callers := range b.cfg.Callers {
			for _, f := range b.fleets {
				if err := b.profile(ctx, f, callers); err != nil {
					return err
				}
			}
		}
	}
	b.report.LoadAfter = loadAverage()
	b.report.Took = time.Since(b.report.Begun)
	for _, f := range b.fleets {
		err = errors.Join(err, f.check(ctx))
	}
	return errors.Join(err, b.report.checkComplete())
}

// rounds runs the configured number of rounds, or stops when the next would exceed the time budget.
func (b *bench) rounds(ctx context.Context) error {
	started := time.Now()
	for number := range b.cfg.Rounds {
		for _, callers := range b.cfg.Callers {
			if err := b.round(ctx, number, callers); err != nil {
				return err
			}
		}
		done := number + 1
		if spent := time.Since(started); b.cfg.Bound > 0 && spent+spent/time.Duration(done) > b.cfg.Bound {
			break
		}
	}
	return nil
}

// round takes one window of each system: plain, system, plain, system, …, plain.
func (b *bench) round(ctx context.Context, number, callers int) error {
	before, err := b.plain.window(ctx, callers, b.cfg.WarmUp, b.cfg.Window)
	if err != nil {
		return err
	}
	repeats := 0
	for i := 1; i < len(b.fleets); {
		f := b.fleets[i]
		w, err := f.window(ctx, callers, b.cfg.WarmUp, b.cfg.Window)
		if err != nil && !errors.Is(err, errDisturbed) {
			b.note("restarted %s at %d callers: %.200v", f.system.name, callers, err)
			if err := b.restart(ctx, i); err != nil {
				return err
			}
		}
		after, plainErr := b.plain.window(ctx, callers, b.cfg.WarmUp, b.cfg.Window)
		if plainErr != nil {
			return plainErr
		}
		if err == nil {
			b.report.Rounds = append(b.report.Rounds, round{Number: number, Before: before, Window: w, After: after})
			fmt.Fprintf(b.progress, "round %d: %s, %d callers: %.0f calls/s; plain gRPC %.0f\n", number+1,
				f.system.name, callers, callRate.value(w), callRate.value(after))
		} else {
			b.report.Disturbed++
			repeats++
			if repeats <= maxRetries {
				before = after
				continue
			}
			b.note("%s has no valid window in round %d at %d callers; the machine is too busy", f.system.name, number+1,
				callers)
		}
		before = after
		i = i + 1
		repeats = 0
	}
	return nil
}

// note prints a caveat and adds it to the report.
func (b *bench) note(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	b.report.Notes = append(b.report.Notes, text)
	fmt.Fprintln(b.progress, text)
}

// restart replaces a failed fleet, such as one whose client is connected to a former leader.
func (b *bench) restart(ctx context.Context, i int) (err error) {
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	b.fleets[i].stop()
	b.fleets[i], err = startFleet(ctx, b.fleets[i].system, b.cfg, b.etcd.Addr)
	return err
}

// checkComplete returns nil if every system has a window for every caller count.
func (r *report) checkComplete() (err error) {
	for _, callers := range r.Config.Callers {
		for _, s := range r.Config.Systems {
			err = errors.Join(err,
				errorIf(len(r.roundsFor(s, callers)) == 0,
					"%s has no valid window at %d callers; the machine is too busy", s, callers))
		}
	}
	return err
}

// profile profiles a fleet, retrying if the measurement is disturbed.
func (b *bench) profile(ctx context.Context, f *fleet, callers int) (err error) {
	for range 1 + maxRetries {
		if err = f.profile(ctx, b.cfg.Profile, callers, b.cfg.WarmUp, b.cfg.ProfileFor); !errors.Is(err, errDisturbed) {
			return err
		}
	}
	return fmt.Errorf("profile %s, %d callers: %w; the machine is too busy", f.system.name, callers, err)
}

// round is one system's window and the plain gRPC windows before and after it.
type round struct {
	Number int    `json:"number"` // rounds with the same number ran at about the same time
	Before window `json:"before"`
	Window window `json:"window"`
	After  window `json:"after"`
}
