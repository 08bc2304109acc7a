package measure

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// MaxRetries limits how often a measurement is repeated because the group changed during it.
const MaxRetries = 3

// runner is one run of the benchmark.
type runner struct {
	cfg      Plan
	progress io.Writer
	report   Result
	lineup   *Lineup // the first system is plain gRPC
}

// run starts all systems and measures them in rounds. Each window lies between two plain gRPC
// windows, so that ratios compare measurements taken under the same conditions.
func (b *runner) run(ctx context.Context) (err error) {
	if b.cfg.Profile != "" {
		if b.cfg.Profile, err = filepath.Abs(b.cfg.Profile); err != nil {
			return err
		}
	}
	b.report.Begun, b.report.LoadBefore = time.Now(), meter.LoadAverage()
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	names := append([]string{system.All[0].Name}, b.cfg.Systems...)
	b.lineup, err = StartLineup(ctx, names, b.cfg.Config, etcd.Addr, b.progress)
	defer b.lineup.Stop()
	if err != nil {
		return err
	}
	if err := b.rounds(ctx); err != nil {
		return err
	}
	if b.cfg.Profile != "" {
		for _, callers := range b.cfg.Callers {
			for _, f := range b.lineup.Fleets {
				if err := b.profile(ctx, f, callers); err != nil {
					return err
				}
			}
		}
	}
	b.report.Notes = b.lineup.Notes
	b.report.LoadAfter = meter.LoadAverage()
	b.report.Took = time.Since(b.report.Begun)
	return errors.Join(fleet.CheckAll(ctx, b.lineup.Fleets), b.report.checkComplete())
}

// rounds runs the configured number of rounds, or stops when the next would exceed the time budget.
func (b *runner) rounds(ctx context.Context) error {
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
func (b *runner) round(ctx context.Context, number, callers int) error {
	plain := b.lineup.Fleets[0]
	before, err := plain.Window(ctx, callers, b.cfg.WarmUp, b.cfg.Window)
	if err != nil {
		return err
	}
	repeats := 0
	for i := 1; i < len(b.lineup.Fleets); {
		f := b.lineup.Fleets[i]
		w, err := f.Window(ctx, callers, b.cfg.WarmUp, b.cfg.Window)
		if err != nil && !errors.Is(err, fleet.ErrDisturbed) {
			b.lineup.note("restarted %s at %d callers: %.200v", f.System.Name, callers, err)
			if err := b.lineup.restart(ctx, i); err != nil {
				return err
			}
		}
		after, plainErr := plain.Window(ctx, callers, b.cfg.WarmUp, b.cfg.Window)
		if plainErr != nil {
			return plainErr
		}
		if err == nil {
			b.report.Rounds = append(b.report.Rounds, Round{Number: number, Before: before, Window: w, After: after})
			fmt.Fprintf(b.progress, "round %d: %s, %d callers: %.0f calls/s; plain gRPC %.0f\n", number+1,
				f.System.Name, callers, CallRate.Value(w), CallRate.Value(after))
		} else {
			b.report.Disturbed++
			repeats++
			if repeats <= MaxRetries {
				before = after
				continue
			}
			b.lineup.note("%s has no valid window in round %d at %d callers; the machine is too busy",
				f.System.Name, number+1, callers)
		}
		before = after
		i++
		repeats = 0
	}
	return nil
}

// checkComplete returns nil if every system has a window for every caller count.
func (r *Result) checkComplete() (err error) {
	for _, callers := range r.Config.Callers {
		for _, s := range r.Config.Systems {
			err = errors.Join(err,
				cli.ErrorIf(len(r.RoundsFor(s, callers)) == 0,
					"%s has no valid window at %d callers; the machine is too busy", s, callers))
		}
	}
	return err
}

// profile profiles a fleet, retrying if the measurement is disturbed.
func (b *runner) profile(ctx context.Context, f *fleet.Fleet, callers int) (err error) {
	for range 1 + MaxRetries {
		if err = f.Profile(ctx, b.cfg.Profile, callers, b.cfg.WarmUp, b.cfg.ProfileFor); !errors.Is(err,
			fleet.ErrDisturbed) {
			return err
		}
	}
	return fmt.Errorf("profile %s, %d callers: %w; the machine is too busy", f.System.Name, callers, err)
}

// Round is one system's window and the plain gRPC windows before and after it.
type Round struct {
	Number int          `json:"number"` // rounds with the same number ran at about the same time
	Before fleet.Window `json:"before"`
	Window fleet.Window `json:"window"`
	After  fleet.Window `json:"after"`
}

// Run starts etcd and the systems of cfg, measures them in rounds, and checks their states.
func Run(ctx context.Context, cfg Plan, progress io.Writer) (*Result, error) {
	b := &runner{cfg: cfg, progress: progress, report: Result{Config: cfg, Machine: meter.ThisMachine()}}
	err := b.run(ctx)
	if err != nil && ctx.Err() != nil {
		err = errors.Join(context.Cause(ctx), err)
	}
	return &b.report, err
}
