package workload

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/test/harness/s3proc"
)

// backupBench holds the flags and the surroundings of the backup benchmark.
type backupBench struct {
	location string
	callers  int
	rounds   int
	window   time.Duration
	lagFor   time.Duration
	baseMiB  int
	profiles string // a directory, or empty

	etcd          string
	out, progress io.Writer
}

// Backup compares groups with and without an archive, and prints name=value lines: the CPU time per
// call, the time until an entry is uploaded, and the cost of uploading a large base.
//
// make bench NAME=backup starts SeaweedFS, and two groups of three replicas with disk.Sync, of
// which one has an archive without encryption. 16 callers load them in alternating windows. Then a
// single replica uploads a base of 1 GiB under the same load. Its checkpoint is incompressible
// filler that occupies no memory. -archive selects another bucket or a directory.
//
// It prints these figures:
//
//   - cpu_x_no_backup: The replicas' CPU time per call, relative to the other group; the median of
//     the rounds. It excludes the client and the S3 server.
//   - upload_lag_p99_x_interval: The time from ordering an entry until it is uploaded, in intervals
//     of 1 s. The primary is polled every 20 ms.
//   - base_added_memory_mib: The replica's peak resident set size, less that of one without an
//     archive. It includes the buffer of entries.
//   - base_upload_lag_p99_x_interval: The lag while the base is uploaded.
func Backup(args []string, out, errOut io.Writer) error {
	b := backupBench{out: out, progress: errOut}
	if err := b.parse(args); err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(30 * time.Minute)
	defer cancel()

	if b.location == "" {
		dir, err := os.MkdirTemp("", "bench-bucket-")
		if err != nil {
			return err
		}
		defer os.RemoveAll(dir)
		server, err := s3proc.StartSeaweedFS(ctx, dir)
		if err != nil {
			return err
		}
		defer server.Close()
		if err := server.Setenv(); err != nil {
			return err
		}
		b.location = "s3://" + s3proc.Bucket
	}

	return withEtcd(ctx, func(etcd string) error {
		b.etcd = etcd
		return b.measure(ctx)
	})
}

func (b *backupBench) measure(ctx context.Context) error {
	if b.rounds > 0 {
		if err := b.measureCalls(ctx); err != nil {
			return err
		}
	}
	if b.baseMiB > 0 {
		return b.measureBase(ctx)
	}
	return nil
}

func (b *backupBench) parse(args []string) error {
	return cli.Parse("backup", args, b.progress, func(f *flag.FlagSet) {
		f.StringVar(&b.location, "archive", "", "upload to this `location` instead of starting SeaweedFS")
		f.IntVar(&b.callers, "callers", 16, "number of concurrent callers")
		f.IntVar(&b.rounds, "rounds", 11, "number of windows per group; 0 measures only the base")
		f.DurationVar(&b.window, "window", 3*time.Second, "duration of a window")
		f.DurationVar(&b.lagFor, "lag", 20*time.Second, "duration of the load under which the lag is measured")
		f.StringVar(&b.profiles, "profiles", "", "profile one more window with the archive into this `directory`")
		f.IntVar(&b.baseMiB, "base", 1024, "size of the large base in `MiB`; 0 omits it")
	}, func() error {
		return errors.Join(
			cli.ErrorIf(b.callers < 1, "-callers must be positive"),
			cli.ErrorIf(min(b.rounds, b.baseMiB) < 0, "-rounds and -base must not be negative"),
			cli.ErrorIf(min(b.window, b.lagFor) < system.ArchiveInterval,
				"-window and -lag must span an upload, so at least %v", system.ArchiveInterval))
	})
}

// start starts a group with journals. The caller must stop it even after an error.
func (b *backupBench) start(ctx context.Context, cfg fleet.Config, location string) (*fleet.Fleet, error) {
	s, _ := system.Find("sync")
	cfg.Archive = location
	return fleet.Start(ctx, s, cfg, b.etcd)
}

// measureCalls prints the CPU time and the lag of a group with a small state.
func (b *backupBench) measureCalls(ctx context.Context) error {
	var fleets [2]*fleet.Fleet
	for i, location := range []string{"", b.location} {
		f, err := b.start(ctx, fleet.DefaultConfig(), location)
		defer f.Stop()
		if err != nil {
			return err
		}
		fleets[i] = f
	}
	archived := fleets[1]
	if _, err := b.loadUntil(ctx, archived, hasBase); err != nil {
		return err
	}

	var without, with, ratios []float64
	for round := range b.rounds {
		var perCall [2]float64
		for _, i := range revisionOrder(round) {
			w, err := b.measureWindow(ctx, fleets[i])
			if err != nil {
				return err
			}
			perCall[i] = stats.Microseconds(w.Primary.Plus(w.Backups).CPU()) / float64(w.Calls)
		}
		fmt.Fprintf(b.progress, "round %d: %.1f µs per call without an archive, %.1f µs with one\n",
			round+1, perCall[0], perCall[1])
		without = append(without, perCall[0])
		with = append(with, perCall[1])
		ratios = append(ratios, perCall[1]/perCall[0])
	}

	end := time.Now().Add(b.lagFor)
	samples, err := b.loadUntil(ctx, archived, func(s uploadSample) bool { return s.at.After(end) })
	if err != nil {
		return err
	}

	fmt.Fprintf(b.out, "cpu_x_no_backup=%.2f\n", stats.Median(ratios))
	fmt.Fprintf(b.out, "cpu_us_per_call=%.1f\n", stats.Median(with))
	fmt.Fprintf(b.out, "no_backup_cpu_us_per_call=%.1f\n", stats.Median(without))
	fmt.Fprintf(b.out, "upload_lag_p99_x_interval=%.2f\n", lagInIntervals(samples, 0.99))

	if b.profiles != "" {
		if err := archived.Profile(ctx, b.profiles, b.callers, system.ArchiveInterval, b.window); err != nil {
			return err
		}
	}
	return archived.Check(ctx)
}

// measureWindow measures one window, and repeats a disturbed one. The warm-up lasts an interval, so
// that the window uploads as many earlier entries as it leaves behind.
func (b *backupBench) measureWindow(ctx context.Context, f *fleet.Fleet) (w fleet.Window, err error) {
	for range 3 {
		w, err = f.Window(ctx, b.callers, system.ArchiveInterval, b.window)
		if !errors.Is(err, fleet.ErrDisturbed) {
			break
		}
	}
	return w, err
}

// measureBase loads one replica while it uploads its first base, and then one without an archive
// for as long. The checkpoint is incompressible filler that occupies no memory, so that the garbage
// of a large heap does not hide the difference.
func (b *backupBench) measureBase(ctx context.Context) error {
	var elapsed time.Duration
	var lag float64
	with, err := b.peakMiB(ctx, b.location, func(f *fleet.Fleet) error {
		samples, err := b.loadUntil(ctx, f, hasBase)
		if err != nil {
			return err
		}
		elapsed = samples[slices.IndexFunc(samples, hasBase)].at.Sub(samples[0].at)
		lag = lagInIntervals(samples, 0.99)
		return cli.ErrorIf(elapsed == 0, "the base was uploaded before the load began; raise -base")
	})
	if err != nil {
		return err
	}

	without, err := b.peakMiB(ctx, "", func(f *fleet.Fleet) error {
		_, _, err := f.Burst(ctx, b.callers, elapsed)
		return err
	})
	if err != nil {
		return err
	}

	fmt.Fprintf(b.out, "base_mib=%d\n", b.baseMiB)
	fmt.Fprintf(b.out, "base_upload_seconds=%.1f\n", elapsed.Seconds())
	fmt.Fprintf(b.out, "base_added_memory_mib=%d\n", int64(with)-int64(without))
	fmt.Fprintf(b.out, "base_upload_lag_p99_x_interval=%.2f\n", lag)
	return nil
}

// peakMiB returns the peak resident set size of a replica with a large checkpoint under load.
func (b *backupBench) peakMiB(ctx context.Context, location string, load func(*fleet.Fleet) error) (uint64, error) {
	cfg := fleet.DefaultConfig()
	cfg.Replicas = 1
	cfg.Bulk = b.baseMiB
	cfg.NoBallast = true
	f, err := b.start(ctx, cfg, location)
	defer f.Stop()
	if err != nil {
		return 0, err
	}

	if err := load(f); err != nil {
		return 0, err
	}
	return f.PeakMiB(ctx)
}

// An uploadSample is the primary's status at one time.
type uploadSample struct {
	at time.Time
	control.GroupStatus
}

func hasBase(s uploadSample) bool { return s.Archive.Bases > 0 }

// loadUntil generates load until a sample satisfies isDone, and returns the samples. It continues
// until the entries up to that sample are uploaded, so that a stalled upload cannot go unmeasured.
func (b *backupBench) loadUntil(
	ctx context.Context, f *fleet.Fleet, isDone func(uploadSample) bool,
) ([]uploadSample, error) {
	running, stop := context.WithCancel(ctx)
	loaded := make(chan error)
	go func() {
		var err error
		for err == nil && running.Err() == nil {
			_, _, err = f.Burst(ctx, b.callers, system.ArchiveInterval)
		}
		stop()
		loaded <- err
	}()

	samples, err := sampleUploads(running, f, isDone)
	stop()
	return samples, errors.Join(<-loaded, err)
}

// sampleUploads polls the primary for loadUntil. It fails if the archive has an error or a gap.
func sampleUploads(ctx context.Context, f *fleet.Fleet, isDone func(uploadSample) bool) ([]uploadSample, error) {
	var samples []uploadSample
	var last *uploadSample // the first that satisfies isDone
	for {
		v, err := f.Await(ctx, fleet.View.CheckFormed)
		if err != nil {
			return nil, err
		}
		s := uploadSample{time.Now(), v.Primary().Status}
		if s.Archive.Error != "" || s.Archive.Gaps > 0 {
			return nil, fmt.Errorf("the archive has failed: %+v", s.Archive)
		}
		samples = append(samples, s)

		if last == nil && isDone(s) {
			last = &s
		}
		if last != nil && s.Archive.Uploaded >= last.Ordered {
			return samples, nil
		}
		if err := cli.Pause(ctx, 2*fleet.PollInterval); err != nil {
			return nil, err
		}
	}
}

// lagInIntervals returns a quantile, over the uploaded entries, of the time from the last sample
// without an entry to the first in which it is uploaded. That overestimates by up to two polls.
func lagInIntervals(samples []uploadSample, quantile float64) float64 {
	var lags []time.Duration
	var ordered, uploaded int // indexes of the first samples that have the entry
	for entry := samples[0].Ordered + 1; entry <= samples[len(samples)-1].Archive.Uploaded; entry++ {
		for samples[uploaded].Archive.Uploaded < entry {
			uploaded++
		}
		for ordered < uploaded && samples[ordered].Ordered < entry {
			ordered++
		}
		lags = append(lags, samples[uploaded].at.Sub(samples[max(ordered-1, 0)].at))
	}
	if len(lags) == 0 {
		return math.NaN()
	}

	slices.Sort(lags)
	return float64(stats.Quantile(lags, quantile)) / float64(system.ArchiveInterval)
}
