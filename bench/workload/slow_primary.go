package workload

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/measure"
	"github.com/understudy-rpc/understudy/bench/system"
)

// slowPrimaryBase is a commit whose backups do not detect a slow primary.
const slowPrimaryBase = "81cb1ce8"

// revisionPrefixes begin the names of each revision's figures.
var revisionPrefixes = [2]string{atBase: "before_", atTree: ""}

// slowPrimaryBench is one run of the benchmark slow-primary. README.md defines its figures.
type slowPrimaryBench struct {
	selected []benchPart
	base     string
	system   string
	runs     int
	window   time.Duration

	handoverTimeout, recovery time.Duration // of the part suspend
	saturation                time.Duration
	callers                   int // of the part saturate
	longIdle                  time.Duration

	programs      [2]string
	etcd          string
	out, progress io.Writer
}

func (b *slowPrimaryBench) parts() []benchPart {
	return []benchPart{{"suspend", b.measureSuspension}, {"saturate", b.measureSaturation}, {"cpu", b.measureCPU}}
}

// SlowPrimary prints how soon a real primary hands over when it is slow, and what the detection
// costs a healthy group. It compares the working tree with a base revision, in name=value lines.
func SlowPrimary(args []string, out, errOut io.Writer) error {
	b := &slowPrimaryBench{out: out, progress: errOut}
	if err := b.parse(args); err != nil {
		return err
	}

	ctx, cancel := cli.Interruptible(time.Hour + 2*b.saturation)
	defer cancel()
	dir, err := os.MkdirTemp("", "bench-slow-primary-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	if b.programs, err = buildSystems(ctx, dir, b.base, []string{b.system}); err != nil {
		return err
	}

	fmt.Fprintf(out, "# compared with %s\n", b.base)
	return b.run(ctx)
}

func (b *slowPrimaryBench) parse(args []string) error {
	var only string
	return cli.Parse("slow-primary", args, b.progress, func(f *flag.FlagSet) {
		f.StringVar(&b.base, "base", cmp.Or(os.Getenv("BASE"), slowPrimaryBase), baseUsage)
		onlyVar(f, &only, b.parts())
		f.StringVar(&b.system, "system", "main-quorum", "the `name` of the system")
		f.IntVar(&b.runs, "runs", 3, "number of new groups in the parts suspend and cpu")
		f.DurationVar(&b.window, "window", 5*time.Second, "duration of one window in the parts suspend and cpu")
		f.DurationVar(&b.handoverTimeout, "handover-timeout", 45*time.Second, "longest wait for the handover")
		f.DurationVar(&b.recovery, "recovery", 30*time.Second, "duration of the load after the handover")
		f.DurationVar(&b.saturation, "saturation", 5*time.Minute, "duration of the part saturate, per revision")
		f.IntVar(&b.callers, "callers", 256, "number of callers in the part saturate")
		f.DurationVar(&b.longIdle, "long-idle", 70*time.Second, "time without calls before the figures long_idle_")
	}, func() (err error) {
		b.selected, err = selectParts(only, b.parts())
		shortest := min(b.window, b.handoverTimeout, b.recovery, b.saturation, b.longIdle)
		return errors.Join(err, system.Check(b.system),
			cli.ErrorIf(b.base == "", "-base must not be empty"),
			cli.ErrorIf(min(b.runs, b.callers) < 1 || shortest <= 0, "every number and duration must be positive"))
	})
}

func (b *slowPrimaryBench) run(ctx context.Context) error {
	return observe(ctx, b.out, func(etcd string) error {
		b.etcd = etcd
		return runParts(ctx, b.selected)
	})
}

// start starts a group of one revision. The caller must stop it even after an error.
func (b *slowPrimaryBench) start(ctx context.Context, revision int) (*fleet.Fleet, error) {
	s, _ := system.Find(b.system)
	cfg := fleet.DefaultConfig()
	cfg.Program = b.programs[revision]
	return fleet.Start(ctx, s, cfg, b.etcd)
}

// measureSaturation loads one revision after the other. Alternating windows would give each group a
// rest, in which a wrong verdict about its primary could expire.
func (b *slowPrimaryBench) measureSaturation(ctx context.Context) error {
	return errors.Join(b.saturate(ctx, atTree), b.saturate(ctx, atBase))
}

func (b *slowPrimaryBench) saturate(ctx context.Context, revision int) error {
	f, err := b.start(ctx, revision)
	defer f.Stop()
	if err != nil {
		return err
	}
	before, err := f.Await(ctx, fleet.View.CheckFormed)
	if err != nil {
		return err
	}

	countChanges := watchPrimaries(ctx, f, before)
	defer countChanges()

	r, err := f.Call(ctx, fleet.Load{Callers: b.callers}, b.saturation)
	if err != nil {
		return err
	}
	if err := b.finish(ctx, f); err != nil {
		return err
	}

	prefix := revisionPrefixes[revision] + "saturated_"
	fmt.Fprintf(b.out, "%sprimary_changes=%d\n", prefix, countChanges())
	fmt.Fprintf(b.out, "%scalls_per_s=%.0f\n", prefix, measure.CallRate.Value(fleet.Window{LoadReport: r}))
	fmt.Fprintf(b.out, "%sp99_ms=%.1f\n", prefix, inMilliseconds(r.P99))
	return nil
}

// watchPrimaries polls the group, because epochs are not consecutive and so cannot be subtracted.
// The returned function ends that, and returns the number of epochs that followed the view before.
// It may be called more than once.
func watchPrimaries(ctx context.Context, f *fleet.Fleet, before fleet.View) (countChanges func() int) {
	const interval = 500 * time.Millisecond
	epochs := map[uint64]bool{before.Primary().Status.Epoch: true}
	poll := func() {
		// A poll fails only if a server has exited or hangs, which the trial's last check reports.
		if v, err := f.View(ctx); err == nil && v.Leader() >= 0 {
			epochs[v.Primary().Status.Epoch] = true
		}
	}

	watching, stop := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() {
		for cli.Pause(watching, interval) == nil {
			poll()
		}
		poll() // sees a change within the last interval
	})

	return func() int {
		stop()
		running.Wait()
		return len(epochs) - 1
	}
}

// finish checks that every replica has executed each call once. It copies the ends of the replicas'
// logs, which give the reason for a change of the primary.
func (b *slowPrimaryBench) finish(ctx context.Context, f *fleet.Fleet) error {
	_, _, err := f.Burst(ctx, 1, 0)
	for _, p := range f.Servers {
		fmt.Fprintf(b.progress, "log of %s:\n%s\n", p.Name, p.Log())
	}
	if err != nil {
		return err
	}
	return f.Check(ctx)
}
