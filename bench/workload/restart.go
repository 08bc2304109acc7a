package workload

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// minFullLog is the size in bytes up to which a replica lets a log grow, whatever the state.
const minFullLog = 96 << 20

// restartConfig holds the flags of the restart benchmark.
type restartConfig struct {
	base        string
	baseProgram string
	records     int
	replicas    int
	rounds      int
	profiles    string // a directory, or empty
}

// longestLog returns the number of updates at which a replica aborts streams to compact its log.
// It allows three times the size of the state, but also charges each entry 2 KiB, so an update
// counts three times. See docs/internals/storage.md.
func (cfg restartConfig) longestLog() int {
	return max(cfg.records, minFullLog/system.RecordSize)
}

// restartSample describes one restart of all replicas.
type restartSample struct {
	elapsed, cpu time.Duration
	memoryUsed   float64 // the highest part of the memory limit
	peakMiB      uint64
}

// Restart kills all replicas of the YCSB service when they have the longest log that the checkpoint
// policy allows, in the working tree and at a base commit in turn. It prints the time until they
// serve again, and their memory use, as name=value lines.
func Restart(args []string, out, errOut io.Writer) (err error) {
	cfg, err := parseRestart(args, errOut)
	if err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(time.Hour)
	defer cancel()
	programs := [2]string{atBase: cfg.baseProgram}
	if cfg.baseProgram == "" {
		dir, err := os.MkdirTemp("", "bench-restart-")
		if err != nil {
			return err
		}
		defer os.RemoveAll(dir)
		if programs, err = buildBoth(ctx, dir, cfg.base); err != nil {
			return err
		}
	}
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	var fleets [2]*fleet.Fleet
	for i, program := range programs {
		started, err := fleet.StartAll(ctx, []string{"kv-journal"}, fleet.Config{Replicas: cfg.replicas, Request: 100,
			Deadline: time.Minute, NoBallast: true, Program: program, Restarts: true}, etcd.Addr)
		defer fleet.StopAll(started)
		if err != nil {
			return err
		}
		fleets[i] = started[0]
		if err := growLog(ctx, fleets[i], cfg.records, cfg.longestLog()); err != nil {
			return fmt.Errorf("grow the log: %w", err)
		}
	}
	return compareRestarts(ctx, cfg, fleets, out, errOut)
}

func parseRestart(args []string, errOut io.Writer) (cfg restartConfig, err error) {
	err = cli.Parse("restart", args, errOut, func(f *flag.FlagSet) {
		f.IntVar(&cfg.records, "records", 100_000, "size of the state, as a number of records of 1 KB")
		f.IntVar(&cfg.replicas, "replicas", 3, "number of replicas")
		f.IntVar(&cfg.rounds, "rounds", 3, "number of restarts per revision")
		f.StringVar(&cfg.base, "base", cmp.Or(os.Getenv("BASE"), "HEAD"), baseUsage)
		f.StringVar(&cfg.baseProgram, "base-program", "", "a bench `binary` to use instead of building -base")
		f.StringVar(&cfg.profiles, "profiles", "", "profile the first replica's restarts into this `directory`")
	}, func() error {
		return cli.ErrorIf(min(cfg.records, cfg.replicas, cfg.rounds) < 1,
			"-records, -replicas and -rounds must be positive")
	})
	return cfg, err
}

// growLog leaves each journal with a checkpoint of all records, followed by the given number of
// updates. Checkpoints stay prevented, so that every restart has the same log.
func growLog(ctx context.Context, f *fleet.Fleet, records, updates int) error {
	hold := filepath.Join(f.Dir, system.HoldFile)
	if err := os.WriteFile(hold, nil, 0o644); err != nil {
		return err
	}
	if _, err := f.YCSB(ctx, control.Command{Do: control.DoFill,
		YCSB: control.YCSBLoad{Records: records}}); err != nil {
		return err
	}
	if err := os.Remove(hold); err != nil {
		return err
	}
	// The size of the log makes the checkpoints due at once, or else its age within 30 s.
	if _, err := f.Await(ctx, func(fleet.View) error { return checkCheckpoints(f, records) }); err != nil {
		return err
	}
	if err := os.WriteFile(hold, nil, 0o644); err != nil {
		return err
	}
	_, err := f.YCSB(ctx, control.Command{Do: control.DoLoad,
		YCSB: control.YCSBLoad{Records: records, Limit: updates}, For: time.Hour})
	if err == nil {
		_, err = f.AwaitIdle(ctx)
	}
	return err
}

// checkCheckpoints returns nil if every server has committed a checkpoint of all records. The
// commit deletes the previous file.
func checkCheckpoints(f *fleet.Fleet, records int) error {
	files, err := filepath.Glob(filepath.Join(f.Dir, "*", "*", "checkpoints", "*"))
	if err != nil {
		return err
	}
	for _, file := range files {
		info, err := os.Stat(file)
		if err != nil {
			return err
		}
		if info.Size() < int64(records)*system.RecordSize {
			return fmt.Errorf("checkpoint %s is incomplete", file)
		}
	}
	return cli.ErrorIf(len(files) != len(f.Servers), "the servers have %d checkpoints", len(files))
}

// compareRestarts restarts the fleets in turn, and prints the medians.
func compareRestarts(ctx context.Context, cfg restartConfig, fleets [2]*fleet.Fleet, out, progress io.Writer) error {
	serving, err := fleets[atTree].PeakMiB(ctx)
	if err != nil {
		return err
	}
	samples := make([][2]restartSample, cfg.rounds)
	for round := range samples {
		for _, i := range revisionOrder(round) {
			name := fmt.Sprintf("%s-%d", [2]string{atBase: "base", atTree: "tree"}[i], round+1)
			s, err := measureRestart(ctx, cfg, fleets[i], name)
			if err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
			fmt.Fprintf(progress, "%s: %d entries, %.1f s, %.1f s of CPU\n", name, cfg.longestLog(),
				s.elapsed.Seconds(), s.cpu.Seconds())
			samples[round][i] = s
		}
	}
	figure := func(format string, value func(base, tree restartSample) float64) {
		var values []float64
		for _, s := range samples {
			values = append(values, value(s[atBase], s[atTree]))
		}
		fmt.Fprintf(out, format+"\n", stats.Median(values))
	}
	figure("restart_x_before=%.2f", func(b, t restartSample) float64 { return float64(t.elapsed) / float64(b.elapsed) })
	figure("restart_cpu_x_before=%.2f", func(b, t restartSample) float64 { return float64(t.cpu) / float64(b.cpu) })
	figure("restart_seconds=%.1f", func(_, t restartSample) float64 { return t.elapsed.Seconds() })
	figure("restart_before_seconds=%.1f", func(b, _ restartSample) float64 { return b.elapsed.Seconds() })
	figure("restart_memory_x_limit=%.2f", func(_, t restartSample) float64 { return t.memoryUsed })
	figure("restart_peak_mib=%.0f", func(_, t restartSample) float64 { return float64(t.peakMiB) })
	_, err = fmt.Fprintf(out, "serving_peak_mib=%d\n", serving)
	return err
}

// measureRestart kills and restarts all servers, and then checks that they have the records. name
// is the prefix of the profiles.
func measureRestart(ctx context.Context, cfg restartConfig, f *fleet.Fleet, name string) (s restartSample, err error) {
	var all []int
	for i, p := range f.Servers {
		p.Kill()
		all = append(all, i)
	}
	for _, p := range f.Servers {
		<-p.Done
	}
	began := time.Now()
	if err := f.Restart(all); err != nil {
		return s, err
	}
	profile := func(do string) error {
		if cfg.profiles == "" {
			return nil
		}
		c := control.Command{Do: do, Path: filepath.Join(cfg.profiles, name)}
		_, err := f.Servers[0].Request(ctx, c, control.RequestTimeout)
		return err
	}
	if err := profile(control.DoStartProfile); err != nil {
		return s, err
	}
	isUnready := func(r control.ServerReport) bool { return !r.Status.Ready }
	if _, err := f.Await(ctx, func(v fleet.View) error {
		for _, r := range v {
			s.memoryUsed = max(s.memoryUsed, r.Status.MemoryUsed)
		}
		return cmp.Or(v.CheckFormed(), cli.ErrorIf(slices.ContainsFunc(v, isUnready), "not ready"))
	}); err != nil {
		return s, err
	}
	s.elapsed = time.Since(began)
	usage, err := f.Usage(ctx)
	if err != nil {
		return s, err
	}
	for _, u := range usage.Servers {
		s.cpu += u.CPU()
	}
	if s.peakMiB, err = f.PeakMiB(ctx); err != nil {
		return s, err
	}
	if err := profile(control.DoStopProfile); err != nil {
		return s, err
	}
	verify := control.Command{Do: control.DoLoad, YCSB: control.YCSBLoad{Records: cfg.records, Reads: 0.5, Limit: 200},
		For: time.Hour}
	_, err = f.Client.Request(ctx, verify, 2*time.Minute)
	return s, err
}
