package workload

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/measure"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// revisionsConfig holds the flags of the revisions benchmark.
type revisionsConfig struct {
	measure.Plan
	kills       int     // if positive, the failover time is compared instead of the cost per call
	base        string  // the commit to compare with
	limit       float64 // highest acceptable CPU ratio
	limitAllocs float64
	withMain    bool // also compare mainFigures, and pacedSystem
	onlyPaced   bool
}

// plans returns the comparisons, which run one after the other.
func (cfg revisionsConfig) plans() []measure.Plan {
	ofPaced := cfg.Plan
	ofPaced.Systems = []string{pacedSystem}
	ofPaced.Callers = []int{paced}

	switch {
	case cfg.onlyPaced:
		return []measure.Plan{ofPaced}
	case !cfg.withMain:
		return []measure.Plan{cfg.Plan}
	}

	ofMain := cfg.Plan
	ofMain.Callers = []int{mainCallers}
	ofMain.Systems = nil
	for _, f := range mainFigures {
		ofMain.Systems = append(ofMain.Systems, f.system)
	}
	return []measure.Plan{cfg.Plan, ofMain, ofPaced}
}

const baseUsage = "the `commit` that the working tree is compared with; $BASE sets the default"

// restartEvery is the number of rounds between restarts of all processes. Each process has a
// persistent bias, for example from its memory layout, that more windows would not average out.
const restartEvery = 4

// Array indexes of the two revisions.
const (
	atBase = iota
	atTree
)

// Revisions measures the working tree and a base commit in
// alternating windows, and returns an error if the cost per call has regressed.
//
// The base commit's servers and clients run that commit's bench binary. The server and client
// flags, the system names and the control protocol (packages control and process) must therefore
// stay backward compatible.
//
// In every benchmark, the base must be 81cb1ce8 or later, because earlier revisions require another
// version of hashicorp/raft.
//
// It reports CPU per call, and the client's and primary's allocations, at Reflected and Stable with
// 1, 16 and 64 callers. For each, it prints the median ratio of the working tree to the base, with
// a 95 % confidence interval from order statistics. It exits with code 1 if an interval lies
// entirely above 1.03 for CPU or 1.01 for allocations. Noise widens the intervals and can hide a
// small regression. For a stricter check, use BENCHFLAGS="-limit 1.02 -rounds 60".
//
// It then compares server.Main with mutual TLS and 64 callers in the same way, and names these
// ratios. Each also has a line with p99 in place of cpu, for the latency. BENCHFLAGS='-systems
// main-token,main-table,main-stock -callers 64' measures only these.
//
// These figures are the CPU time per call, relative to the base:
//
//   - token_cpu_x_before: With a bearer token.
//   - table_cpu_x_before: With a keyed table.
//   - stock_cpu_x_before: With a stock client at the primary.
//   - stock_paced_cpu_x_before: The same with a keyed table and journals, at 800 calls/s instead of
//     64 callers. BENCHFLAGS=-paced measures only this.
//
// BENCHFLAGS='-kills 15' compares the failover time instead. It kills the primary of a new group of
// each revision in turn, and prints the ratio of the slowest calls with its confidence interval. It
// fails only if a call fails or a state is wrong.
func Revisions(args []string, out, errOut io.Writer) error {
	cfg, err := parseRevisions(args, errOut)
	if err != nil {
		return err
	}

	timeout := 10 * time.Minute // for the builds
	var systems []string
	for _, plan := range cfg.plans() {
		timeout += plan.Limit()
		systems = append(systems, plan.Systems...)
	}

	ctx, cancel := cli.Interruptible(timeout)
	defer cancel()
	dir, err := os.MkdirTemp("", "bench-revisions-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	programs, err := buildSystems(ctx, dir, cfg.base, systems)
	if err != nil {
		return err
	}

	fmt.Fprintf(out, "%v, compared with %s\n", meter.ThisMachine(), cfg.base)
	if cfg.kills > 0 {
		return compareFailovers(ctx, cfg, programs, out, errOut)
	}

	var regressions error
	for _, plan := range cfg.plans() {
		r, err := compareRevisions(ctx, plan, programs, errOut)
		if err != nil {
			return errors.Join(regressions, err)
		}
		regressions = errors.Join(regressions, r.evaluate(out, cfg.limit, cfg.limitAllocs))
		r.printMainFigures(out)
	}
	return regressions
}

func parseRevisions(args []string, errOut io.Writer) (revisionsConfig, error) {
	cfg := revisionsConfig{Plan: measure.Plan{Config: fleet.DefaultConfig(), WarmUp: 100 * time.Millisecond}}
	var systems string
	callers := "1,16,64"
	err := cli.Parse("revisions", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&cfg.base, "base", cmp.Or(os.Getenv("BASE"), "HEAD"), baseUsage)
		f.IntVar(&cfg.kills, "kills", 0,
			"compare the failover time instead, in this many kills per revision and system")
		f.StringVar(&systems, "systems", "", "comma-separated `names` of systems (default reflected and stable, "+
			"and then server.Main with 64 callers and at 800 calls/s)")
		f.BoolVar(&cfg.onlyPaced, "paced", false, "compare only a stock client at 800 calls/s, with journals")
		f.StringVar(&callers, "callers", callers, cli.CallersUsage)
		f.IntVar(&cfg.Rounds, "rounds", 20,
			"number of measurement windows per revision, system and caller count")
		f.DurationVar(&cfg.Window, "window", 400*time.Millisecond, "duration of one measurement window")
		f.IntVar(&cfg.Sessions, "sessions", 1, cli.SessionsUsage)
		f.BoolVar(&cfg.Streams, "streams", false, cli.StreamsUsage)
		f.Float64Var(&cfg.limit, "limit", 1.03,
			"fail if the confidence interval of the median CPU ratio lies entirely above this")
		f.Float64Var(&cfg.limitAllocs, "limit-allocs", 1.01, "like -limit, for allocations and allocated bytes")
	}, func() (err error) {
		cfg.withMain = systems == "" && cfg.kills == 0 && !cfg.Streams
		cfg.Systems, err = system.ParseNames(cmp.Or(systems, "reflected,stable"))
		return errors.Join(err, parseCallers(&cfg.Plan, callers),
			cli.ErrorIf(cfg.onlyPaced && !cfg.withMain, "-paced excludes -systems, -kills and -streams"),
			cli.ErrorIf(cfg.base == "", "-base must not be empty"),
			cli.ErrorIf(cfg.kills != 0 && cfg.kills < stats.MinSamples, "-kills must be 0, or at least %d",
				stats.MinSamples),
			cli.ErrorIf(cfg.Rounds < stats.MinSamples, "-rounds must be at least %d for a confidence interval",
				stats.MinSamples),
			cli.ErrorIf(cfg.Window <= 0, "-window must be positive"),
			cli.ErrorIf(cfg.limit <= 0 || cfg.limitAllocs <= 0, "-limit and -limit-allocs must be positive"))
	})
	return cfg, err
}

// buildSystems builds the bench binaries of commit and of the working tree in dir. If commit lacks
// one of the named systems, it gets package system from the working tree, which must then compile
// with that commit's library.
func buildSystems(ctx context.Context, dir, commit string, names []string) (programs [2]string, err error) {
	for _, name := range names {
		_, err := output(ctx, ".", "git", "grep", "--quiet", "--fixed-strings", strconv.Quote(name), commit, "--",
			":/bench")
		if err != nil { // any cause other than a missing name fails the build too
			return buildPackage(ctx, dir, commit, ".", "system")
		}
	}
	return buildPackage(ctx, dir, commit, ".")
}

// buildPackage builds a main package of commit and of the working tree in dir, with the same flags.
// pkg is relative to this module. It first copies the shared directories of the module from the
// working tree to the commit, which may lack them.
func buildPackage(ctx context.Context, dir, commit, pkg string, shared ...string) (programs [2]string, err error) {
	top, err := output(ctx, ".", "git", "rev-parse", "--show-toplevel")
	if err != nil {
		return programs, err
	}
	tree := filepath.Join(dir, "worktree")
	if _, err := output(ctx, top, "git", "worktree", "add", "--quiet", "--detach", tree, commit); err != nil {
		return programs, err
	}
	defer func() {
		_, removeErr := output(context.WithoutCancel(ctx), top, "git", "worktree", "remove", "--force", tree)
		err = errors.Join(err, removeErr)
	}()

	for _, name := range shared {
		to := filepath.Join(tree, "bench", name)
		if err := os.RemoveAll(to); err != nil {
			return programs, err
		}
		if err := os.CopyFS(to, os.DirFS(filepath.Join(top, "bench", name))); err != nil {
			return programs, err
		}
	}

	for i, from := range [2]string{atBase: tree, atTree: top} {
		programs[i] = filepath.Join(dir, [2]string{atBase: "base", atTree: "tree"}[i])
		_, err := output(ctx, filepath.Join(from, "bench", pkg), "go", "build", "-buildvcs=false", "-o", programs[i])
		if err != nil {
			return programs, err
		}
	}
	return programs, nil
}

// output runs a command in dir and returns its stdout. On failure, the error includes its stderr.
func output(ctx context.Context, dir, name string, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Dir = dir
	out, err := cmd.Output()
	if err != nil {
		if ctx.Err() != nil {
			err = errors.Join(context.Cause(ctx), err)
		}
		var ended *exec.ExitError
		if errors.As(err, &ended) {
			err = fmt.Errorf("%w\n%s", err, ended.Stderr)
		}
		return "", fmt.Errorf("%s %s: %w", name, strings.Join(args, " "), err)
	}
	return strings.TrimSpace(string(out)), nil
}

// sideBySide keeps all systems of both revisions running side by side.
type sideBySide struct {
	cfg      measure.Plan
	programs [2]string
	etcd     string
	progress io.Writer
	fleets   [2][]*fleet.Fleet // indexed by revision, then like cfg.Systems
	ratios   ratios
}

// compareRevisions measures the two programs in alternating windows.
func compareRevisions(
	ctx context.Context, cfg measure.Plan, programs [2]string, progress io.Writer,
) (r ratios, err error) {
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return r, err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	c := &sideBySide{cfg: cfg, programs: programs, etcd: etcd.Addr, progress: progress, ratios: ratios{cfg: cfg}}
	defer c.stop()
	for number := range cfg.Rounds {
		if number%restartEvery == 0 {
			if err := errors.Join(c.check(ctx), c.restart(ctx)); err != nil {
				return r, err
			}
		}
		for _, callers := range cfg.Callers {
			for i := range cfg.Systems {
				if err := c.round(ctx, number, i, callers); err != nil {
					return r, err
				}
			}
		}
	}
	return c.ratios, c.check(ctx)
}

// restart replaces all processes.
func (c *sideBySide) restart(ctx context.Context) error {
	c.stop()
	for i, program := range c.programs {
		cfg := c.cfg.Config
		cfg.Program = program
		var err error
		if c.fleets[i], err = fleet.StartAll(ctx, c.cfg.Systems, cfg, c.etcd); err != nil {
			return err
		}
	}
	return nil
}

func (c *sideBySide) check(ctx context.Context) error {
	return fleet.CheckAll(ctx, slices.Concat(c.fleets[:]...))
}

func (c *sideBySide) stop() {
	for i := range c.fleets {
		fleet.StopAll(c.fleets[i])
		c.fleets[i] = nil
	}
}

// round measures one system in both revisions.
func (c *sideBySide) round(ctx context.Context, number, system, callers int) error {
	label := fmt.Sprintf("round %d: %s, %s", number+1, c.cfg.Systems[system], describeLoad(callers))
	for range 1 + measure.MaxRetries {
		p, err := c.measure(ctx, number, system, callers)
		switch {
		case err == nil:
			c.ratios.pairs = append(c.ratios.pairs, p)
			fmt.Fprintf(c.progress, "%s: CPU × %.3f\n", label, p.ratio(revisionCPU))
			return nil
		case ctx.Err() != nil:
			return errors.Join(context.Cause(ctx), err)
		case !errors.Is(err, fleet.ErrDisturbed):
			fmt.Fprintf(c.progress, "restarting all processes: %.500v\n", err)
			if err := c.restart(ctx); err != nil {
				return err
			}
		}
	}
	fmt.Fprintf(c.progress, "%s: no valid window; the machine is too busy\n", label)
	return nil
}

func (c *sideBySide) measure(ctx context.Context, number, system, callers int) (p windowPair, err error) {
	load := fleet.Load{Callers: callers, WarmUp: c.cfg.WarmUp, For: c.cfg.Window}
	if callers == paced {
		load.Rate = pacedRate
	}

	p.number = number
	for _, i := range revisionOrder(number) {
		if p.windows[i], err = c.fleets[i][system].Measure(ctx, load); err != nil {
			return p, err
		}
	}
	return p, nil
}

// compareFailovers kills primaries of the two programs in turn. For each system it prints the
// median of the slowest call, and the median ratio with its confidence interval.
func compareFailovers(ctx context.Context, cfg revisionsConfig, programs [2]string, out, progress io.Writer) error {
	for _, name := range cfg.Systems {
		var pauses [2][]float64
		var all []float64
		for number := range cfg.kills {
			for _, i := range revisionOrder(number) {
				ms, err := measurePause(ctx, name, programs[i], progress)
				if err != nil {
					return err
				}
				pauses[i] = append(pauses[i], ms)
			}
			all = append(all, pauses[atTree][number]/pauses[atBase][number])
		}
		low, high := stats.MedianInterval(all)
		fmt.Fprintf(out, "%s, slowest call after kill -9, %d kills: %.1f → %.1f ms × %.3f (%.3f-%.3f)\n",
			name, cfg.kills, stats.Median(pauses[atBase]), stats.Median(pauses[atTree]), stats.Median(all), low, high)
	}
	return nil
}

// revisionOrder returns the order of the revisions in a round. It alternates to cancel drift.
func revisionOrder(round int) [2]int {
	if round%2 == 0 {
		return [2]int{atBase, atTree}
	}
	return [2]int{atTree, atBase}
}
