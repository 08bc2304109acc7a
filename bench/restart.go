package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// holdFile is the name of a file in a fleet's directory that prevents checkpoints while it exists.
const holdFile = "hold-checkpoints"

// holdableJournal is a journal that obeys holdFile.
type holdableJournal struct {
	*disk.Journal
	dir string
}

func openJournal(cfg serverConfig, d journal.Durability) (journal.Journal, error) {
	j, err := disk.Open(filepath.Join(cfg.dir, cfg.group, cfg.name), d)
	return holdableJournal{j, cfg.dir}, err
}

// NewCheckpoint implements journal.Journal.
func (j holdableJournal) NewCheckpoint() (journal.CheckpointWriter, error) {
	if _, err := os.Stat(filepath.Join(j.dir, holdFile)); err == nil {
		return nil, errors.New("the benchmark prevents checkpoints")
	}
	return j.Journal.NewCheckpoint()
}

// restartMain runs the restart subcommand. It kills all replicas of the YCSB service when their
// logs have three times the size of the state, at which a replica aborts streams to compact its
// log. It prints the time until they serve again, and their memory use, as name=value lines.
func restartMain(args []string, out, errOut io.Writer) (err error) {
	var records int
	if err := parse("restart", args, errOut, func(f *flag.FlagSet) {
		f.IntVar(&records, "records", 100_000, "number of records")
	}, func() error { return errorIf(records < 1, "-records must be positive") }); err != nil {
		return err
	}
	ctx, cancel := interruptible(time.Hour)
	defer cancel()
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	fleets, err := startFleets(ctx, []string{"kv-journal"},
		config{Replicas: 3, Request: 100, Deadline: time.Minute, NoBallast: true}, etcd.Addr)
	defer stopFleets(fleets)
	if err != nil {
		return err
	}
	if err := fleets[0].growLog(ctx, records); err != nil {
		return fmt.Errorf("grow the log: %w", err)
	}
	err = fleets[0].measureRestart(ctx, records, out)
	for _, p := range fleets[0].servers { // they show the duration of each phase
		fmt.Fprintln(errOut, p.Log())
	}
	return err
}

// growLog fills the records, and then updates three times as many without a checkpoint.
func (f *fleet) growLog(ctx context.Context, records int) error {
	if _, err := f.ycsb(ctx, command{Do: doFill, YCSB: ycsbLoad{Records: records}}); err != nil {
		return err
	}
	if _, err := f.awaitIdle(ctx); err != nil {
		return err
	}
	hold := filepath.Join(f.dir, holdFile)
	if err := os.WriteFile(hold, nil, 0o644); err != nil {
		return err
	}
	_, err := f.ycsb(ctx, command{Do: doLoad, YCSB: ycsbLoad{Records: records, Limit: 3 * records}, For: time.Hour})
	return err
}

func (f *fleet) measureRestart(ctx context.Context, records int, out io.Writer) error {
	before, err := f.peakMiB(ctx)
	if err != nil {
		return err
	}
	for _, p := range f.servers {
		p.Kill()
	}
	for _, p := range f.servers {
		<-p.Done
	}
	if err := os.Remove(filepath.Join(f.dir, holdFile)); err != nil {
		return err
	}
	began := time.Now()
	for i := range f.servers {
		p, err := f.startServer(i)
		if err != nil {
			return err
		}
		f.servers[i] = p
	}
	used := 0.0
	if _, err := f.await(ctx, func(v view) error {
		for _, r := range v {
			used = max(used, r.Status.MemoryUsed)
		}
		return errors.Join(v.checkFormed(),
			errorIf(slices.ContainsFunc(v, func(r serverReport) bool { return !r.Status.Ready }), "not ready"))
	}); err != nil {
		return err
	}
	took := time.Since(began)
	after, err := f.peakMiB(ctx)
	if err != nil {
		return err
	}
	verify := command{Do: doLoad, YCSB: ycsbLoad{Records: records, Reads: 0.5, Limit: 1000}, For: time.Hour}
	if _, err := f.client.request(ctx, verify, 2*time.Minute); err != nil {
		return err
	}
	_, err = fmt.Fprintf(out, "restart_seconds=%.1f\nrestart_memory_x_limit=%.2f\nrestart_peak_mib=%d\n"+
		"serving_peak_mib=%d\n", took.Seconds(), used, after, before)
	return err
}

// peakMiB returns the largest peak resident set size of the servers.
func (f *fleet) peakMiB(ctx context.Context) (uint64, error) {
	peaks := make([]uint64, len(f.servers))
	err := f.eachServer(ctx, command{Do: doPeak}, requestTimeout, func(i int, e event) { peaks[i] = e.Memory })
	return slices.Max(peaks) >> 20, err
}
