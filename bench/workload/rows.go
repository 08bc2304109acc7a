package workload

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"math"
	"os"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/rownode"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// rowsBench is one run of the rows benchmark.
type rowsBench struct {
	sizes       []int // in rows, ascending; the last gives the figures of the heap and the restart
	tailSize    int   // the size that gives the figure of the p99
	rate        float64
	window      time.Duration
	restarts    int
	memoryLimit string

	programs      [2]string
	etcd          string
	out, progress io.Writer
}

var rowsRevisions = [2]string{atBase: "before", atTree: "now"}

// rowsSample holds the measurements of one size, by revision.
type rowsSample struct {
	rows           int
	p99Ms, heapMiB [2]float64
}

// Rows compares tables of up to ten million small rows in the working tree and a base revision. It
// prints name=value lines.
//
// make bench NAME=rows BASE=<commit> builds one service with the library of each revision. It runs
// three replicas with disk.Sync and no ballast, at five sizes from 10,000 to 10 million rows. A row
// has a key of 14 bytes and a value of 28. Its progress lines have the p99 and the live heap at
// each size.
//
// These figures are relative to BASE:
//
//   - p99_x_before: The p99 of 4,000 updates/s with Poisson arrivals, spread evenly over 3 million
//     rows.
//   - heap_per_row_x_before: The growth of the live heap from the smallest size to the largest,
//     after a restore.
//   - rows_in_quota_x_before: The rows that a lone replica with GOMEMLIMIT=1GiB accepts until its
//     default quota refuses them.
//   - restart_x_before: The time until three killed replicas are ready, each with a checkpoint of
//     10 million rows in the page cache and no log; the mean of two restarts.
//
// Two further lines give each figure in both revisions. Every size has one window of load, which
// begins after a garbage collection. It lasts until each replica has completed another, but at
// least 24 s for 3 million rows and 4 s otherwise. The replicas share the cores, so their
// collections can overlap. For a steadier p99 that also includes several checkpoints, use
// BENCHFLAGS='-window 2m'. BENCHFLAGS='-rows 1000000' divides all sizes by ten.
func Rows(args []string, out, errOut io.Writer) error {
	b := &rowsBench{out: out, progress: errOut}
	var base string
	var rows int
	if err := cli.Parse("rows", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&base, "base", os.Getenv("BASE"), baseUsage)
		f.IntVar(&rows, "rows", 10_000_000, "the largest size, in whole millions; the others are fractions of it")
		f.Float64Var(&b.rate, "rate", 4000, "updates per second")
		f.DurationVar(&b.window, "window", 24*time.Second, "the shortest load for p99_x_before; other sizes get 1/6")
		f.IntVar(&b.restarts, "restarts", 2, "number of restarts per revision")
		f.StringVar(&b.memoryLimit, "gomemlimit", "1GiB", "the `limit` from which the default quota derives")
	}, func() error {
		return errors.Join(cli.ErrorIf(base == "", "set BASE or -base"),
			cli.ErrorIf(rows <= 0 || rows%1_000_000 != 0, "-rows must be a positive multiple of 1000000"),
			cli.ErrorIf(b.rate <= 0 || b.window <= 0 || b.restarts <= 0,
				"-rate, -window and -restarts must be positive"))
	}); err != nil {
		return err
	}
	b.tailSize = rows / 10 * 3
	b.sizes = []int{rows / 1000, rows / 100, rows / 10, b.tailSize, rows}

	ctx, cancel := cli.Interruptible(time.Hour)
	defer cancel()
	dir, err := os.MkdirTemp("", "bench-rows-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	if b.programs, err = buildPackage(ctx, dir, base, "./rownode/cmd", "rownode"); err != nil {
		return err
	}
	return b.run(ctx)
}

func (b *rowsBench) run(ctx context.Context) (err error) {
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	b.etcd = etcd.Addr

	if err := b.compareQuotas(ctx); err != nil {
		return fmt.Errorf("fill the quota: %w", err)
	}

	var samples []rowsSample
	for _, rows := range b.sizes {
		s, err := b.measureSize(ctx, rows)
		if err != nil {
			return fmt.Errorf("%d rows: %w", rows, err)
		}
		if rows == b.tailSize {
			b.print("p99", "_ms", s.p99Ms)
		}
		samples = append(samples, s)
	}

	// The difference between two sizes omits the heap that a replica has without rows.
	first := samples[0]
	last := samples[len(samples)-1]
	var perRow [2]float64
	for i := range perRow {
		perRow[i] = (last.heapMiB[i] - first.heapMiB[i]) * (1 << 20) / float64(last.rows-first.rows)
	}
	b.print("heap_per_row", "_bytes", perRow)
	return nil
}

// print prints the ratio of a figure, and its value in each revision.
func (b *rowsBench) print(name, unit string, values [2]float64) {
	fmt.Fprintf(b.out, "%s_x_before=%.2f\n", name, values[atTree]/values[atBase])
	fmt.Fprintf(b.out, "%s%s=%.2f\n", name, unit, values[atTree])
	fmt.Fprintf(b.out, "%s_before%s=%.2f\n", name, unit, values[atBase])
}

func (b *rowsBench) compareQuotas(ctx context.Context) error {
	var millions [2]float64
	err := inParallel(2, 2, func(_, revision int) error {
		g, err := b.newRowFleet(revision, 0, "GOMEMLIMIT="+b.memoryLimit)
		if err != nil {
			return err
		}
		defer g.stop()

		rows, err := g.fill(ctx, math.MaxInt32)
		millions[revision] = float64(rows) / 1e6
		return err
	})
	if err == nil {
		b.print("rows_in_quota", "_millions", millions)
	}
	return err
}

func (b *rowsBench) measureSize(ctx context.Context, rows int) (s rowsSample, err error) {
	const ampleQuota = math.MaxInt / 4

	var groups [2]*rowFleet
	for i := range groups {
		if groups[i], err = b.newRowFleet(i, ampleQuota); err != nil {
			return s, err
		}
		defer groups[i].stop()
	}
	began := time.Now()
	if err := inParallel(2, 2, func(_, i int) error { return groups[i].prepare(ctx, rows) }); err != nil {
		return s, err
	}
	fmt.Fprintf(b.progress, "%d rows: created in %.0f s\n", rows, time.Since(began).Seconds())

	if rows == b.sizes[len(b.sizes)-1] {
		if err := b.compareRestarts(ctx, groups); err != nil {
			return s, err
		}
	}

	window := b.window / 6
	if rows == b.tailSize {
		window = b.window
	}
	load := rownode.Command{Do: rownode.DoLoad, Rows: rows, Rate: b.rate}
	s.rows = rows

	// The base goes last, so that the idle group can only make the working tree look worse.
	for _, i := range []int{atTree, atBase} {
		heap, err := groups[i].measureHeap(ctx)
		if err != nil {
			return s, err
		}
		began := time.Now()
		p99, err := groups[i].measureP99(ctx, load, window)
		if err != nil {
			return s, err
		}
		groups[i].stop()

		s.heapMiB[i] = heap / (1 << 20)
		s.p99Ms[i] = p99.Seconds() * 1000
		fmt.Fprintf(b.progress, "%d rows, %s: heap of %.0f MiB, p99 of %.1f ms in %.0f s\n", rows, rowsRevisions[i],
			s.heapMiB[i], s.p99Ms[i], time.Since(began).Seconds())
	}
	return s, nil
}

func (b *rowsBench) compareRestarts(ctx context.Context, groups [2]*rowFleet) error {
	var seconds [2][]float64
	for round := range b.restarts {
		for _, i := range revisionOrder(round) {
			elapsed, err := groups[i].restart(ctx)
			if err != nil {
				return fmt.Errorf("restart: %w", err)
			}
			seconds[i] = append(seconds[i], elapsed.Seconds())
		}
	}
	b.print("restart", "_seconds", [2]float64{stats.Median(seconds[0]), stats.Median(seconds[1])})
	return nil
}
