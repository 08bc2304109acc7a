package workload

import (
	"cmp"
	"context"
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
)

// minFullLog is the size in bytes up to which a replica lets a log grow, whatever the state.
const minFullLog = 96 << 20

// restartConfig holds the flags of the restart benchmark.
type restartConfig struct {
	records  int
	rounds   int
	profiles string // a directory, or empty
}

// longestLog returns the number of updates at which a replica aborts streams to compact its log.
// It allows three times the size of the state, but also charges each entry 2 KiB, so an update
// counts three times. See docs/internals/storage.md.
func (cfg restartConfig) longestLog() int {
	return max(cfg.records, minFullLog/system.RecordSize)
}

// restartSample describes one restart.
type restartSample struct {
	elapsed    time.Duration
	memoryUsed float64 // the highest part of the memory limit
	peakMiB    uint64
}

// Restart kills one backup of the YCSB service, and then all replicas, when they have the longest
// log that the checkpoint policy allows. It prints the time until they serve again, and their
// memory use, as name=value lines.
//
// It fills the service with 100 MB, waits for a checkpoint, and prevents further ones. It then adds
// 100,000 updates, and restarts the replicas in each of six rounds. The files are then still in the
// page cache.
//
// BENCHFLAGS='-records 200000' doubles the state. Below 100,000 records the log gets no shorter,
// because the policy allows 96 MiB for any state. -profiles DIR profiles the restarts.
//
// It prints these figures:
//
//   - backup_restart_seconds, restart_seconds: From the start of one backup, or of all replicas,
//     until all are in-sync and ready.
//   - restart_memory_x_limit: The highest Status.Memory.Used while all restart, relative to the
//     memory limit.
//   - restart_peak_mib, serving_peak_mib: The highest resident set size of a replica during that
//     restart, and before the first kill.
func Restart(args []string, out, errOut io.Writer) error {
	var cfg restartConfig
	err := cli.Parse("restart", args, errOut, func(f *flag.FlagSet) {
		f.IntVar(&cfg.records, "records", 100_000, "size of the state, as a number of records of 1 KB")
		f.IntVar(&cfg.rounds, "rounds", stats.MinSamples, "number of restarts of each kind")
		f.StringVar(&cfg.profiles, "profiles", "", "profile one replica in each restart into this `directory`")
	}, func() error {
		return cli.ErrorIf(min(cfg.records, cfg.rounds) < 1, "-records and -rounds must be positive")
	})
	if err != nil {
		return err
	}

	return observe(time.Hour, out, func(ctx context.Context, etcd string) error {
		s, _ := system.Find("kv-journal")
		f, err := fleet.Start(ctx, s, fleet.Config{Replicas: 3, Request: 100, Deadline: time.Minute, NoBallast: true},
			etcd)
		defer f.Stop()
		if err != nil {
			return err
		}

		if err := growLog(ctx, f, cfg.records, cfg.longestLog()); err != nil {
			return fmt.Errorf("grow the log: %w", err)
		}
		return measureRestarts(ctx, cfg, f, out, errOut)
	})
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

// measureRestarts prints the medians of both kinds of restart.
func measureRestarts(ctx context.Context, cfg restartConfig, f *fleet.Fleet, out, progress io.Writer) error {
	serving, err := f.PeakMiB(ctx)
	if err != nil {
		return err
	}

	var backupSeconds, allSeconds, memoryUsed, peakMiB []float64
	for round := range cfg.rounds {
		v, err := f.Await(ctx, fleet.View.CheckFormed)
		if err != nil {
			return err
		}
		backup := (v.Leader() + 1) % len(f.Servers)
		one, err := measureRestart(ctx, cfg, f, []int{backup}, fmt.Sprint("backup-", round+1))
		if err != nil {
			return fmt.Errorf("restart a backup: %w", err)
		}
		all, err := measureRestart(ctx, cfg, f, []int{0, 1, 2}, fmt.Sprint("all-", round+1))
		if err != nil {
			return fmt.Errorf("restart all replicas: %w", err)
		}
		fmt.Fprintf(progress, "round %d: a backup took %v, and all replicas %v\n", round+1, one.elapsed, all.elapsed)

		backupSeconds = append(backupSeconds, one.elapsed.Seconds())
		allSeconds = append(allSeconds, all.elapsed.Seconds())
		memoryUsed = append(memoryUsed, all.memoryUsed)
		peakMiB = append(peakMiB, float64(all.peakMiB))
	}

	printMedian(out, "backup_restart_seconds", backupSeconds)
	printMedian(out, "restart_seconds", allSeconds)
	_, err = fmt.Fprintf(out, "restart_memory_x_limit=%.2f\nrestart_peak_mib=%.0f\nserving_peak_mib=%d\n",
		stats.Median(memoryUsed), stats.Median(peakMiB), serving)
	return err
}

// measureRestart kills and restarts the victims, and then checks that the group has the records.
// name is the prefix of the profiles.
func measureRestart(
	ctx context.Context, cfg restartConfig, f *fleet.Fleet, victims []int, name string,
) (s restartSample, err error) {
	for _, i := range victims {
		f.Servers[i].Kill()
	}
	for _, i := range victims {
		<-f.Servers[i].Done
	}
	began := time.Now()
	if err := f.Restart(victims); err != nil {
		return s, err
	}
	profile := func(do string) error {
		if cfg.profiles == "" {
			return nil
		}
		c := control.Command{Do: do, Path: filepath.Join(cfg.profiles, name)}
		_, err := f.Servers[victims[0]].Request(ctx, c, control.RequestTimeout)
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
