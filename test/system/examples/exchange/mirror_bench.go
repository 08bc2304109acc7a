package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/examples/exchange"
	pb "github.com/understudy-rpc/understudy/examples/exchange/exchangepb"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/journal/archive/s3"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

// mirrorBench is one run of make bench NAME=mirror, which documents the flags.
type mirrorBench struct {
	*mirroredSite
	callers, rows int
	window        time.Duration
}

func runMirrorBench(dir string, args []string) error {
	b := new(mirrorBench)
	flags := flag.NewFlagSet("mirror-bench", flag.ExitOnError)
	flags.IntVar(&b.callers, "callers", 1, "")
	flags.IntVar(&b.rows, "rows", 0, "")
	flags.DurationVar(&b.window, "window", time.Second, "")
	if err := flags.Parse(args); err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(context.Background(), mirrorTimeout)
	defer cancel()
	return withMirroredSite(ctx, dir, func(s *mirroredSite) error {
		b.mirroredSite = s
		for _, step := range []func(context.Context) error{b.startAll, b.measureLag, b.measureCPU, b.measureFilling} {
			if err := step(ctx); err != nil {
				return err
			}
		}
		return nil
	})
}

// recordCommits notes when each position is committed. A deferred trigger runs last.
const recordCommits = `
CREATE TABLE commits (entry bigint PRIMARY KEY, time timestamptz);
CREATE FUNCTION record_commit() RETURNS trigger LANGUAGE plpgsql
	AS 'BEGIN INSERT INTO commits VALUES (NEW.entry, clock_timestamp()); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER record_commit AFTER UPDATE ON understudy.positions INITIALLY DEFERRED
	FOR EACH ROW EXECUTE FUNCTION record_commit()`

// lagP99 is in seconds, and thus in the default intervals of the archive and of the mirror.
const lagP99 = `
SELECT round(percentile_disc(0.99) WITHIN GROUP (ORDER BY extract(epoch FROM
	(SELECT time FROM commits WHERE entry >= c.entry ORDER BY entry LIMIT 1) - c.time)), 2)
FROM understudy.changes c`

// measureLag measures the time from an entry to its commit, under traders that pause.
func (b *mirrorBench) measureLag(ctx context.Context) error {
	if _, err := b.database.Query(ctx, recordCommits); err != nil {
		return err
	}
	for i := range disasterTraders {
		b.load.startTrader(fmt.Sprint("trader", i))
	}
	time.Sleep(b.window)
	b.load.stopTraders()

	if err := b.awaitMirror(ctx); err != nil {
		return err
	}
	lag, err := b.database.Query(ctx, lagP99)
	fmt.Printf("lag_p99_x_interval=%s\n", lag)
	return err
}

// measureCPU compares the mirror with the backups, under callers that never pause.
func (b *mirrorBench) measureCPU(ctx context.Context) error {
	st, err := awaitHealthy(ctx)
	if err != nil {
		return err
	}
	measured := []*process.Process{b.mirror}
	for name, p := range b.replicas {
		if name != st.Primary {
			measured = append(measured, p)
		}
	}

	placed := b.load.observed.Placed
	before, err := readCPU(measured)
	if err != nil {
		return err
	}
	b.placeOrders(ctx)
	if err := b.awaitMirror(ctx); err != nil {
		return err
	}
	after, err := readCPU(measured)
	if err != nil {
		return err
	}

	if now, err := awaitHealthy(ctx); err != nil || now.Primary != st.Primary || b.load.Tally().Failed > 0 {
		return errors.Join(errors.New("a failover or a failed call has disturbed the measurement"), err)
	}
	orders := b.load.observed.Placed - placed
	mirror := after[0] - before[0]
	backup := (after[1] - before[1] + after[2] - before[2]) / 2
	fmt.Printf("cpu_x_backup=%.2f\n", mirror.Seconds()/backup.Seconds())
	fmt.Printf("cpu_us_per_order=%d\n", mirror.Microseconds()/int64(orders))
	fmt.Printf("orders_per_second=%.0f\n", float64(orders)/b.window.Seconds())
	return nil
}

func (b *mirrorBench) placeOrders(ctx context.Context) {
	end := time.Now().Add(b.window)
	var callers sync.WaitGroup
	for i := range b.callers {
		callers.Go(func() {
			account := fmt.Sprint("caller", i)
			for _, asset := range []string{exchange.Cash, symbol} {
				b.deposit(account, asset, deposit)
			}
			for time.Now().Before(end) && ctx.Err() == nil {
				b.load.place(&pb.PlaceRequest{Account: account, Symbol: symbol, Side: pb.Side(1 + rand.Int32N(2)),
					Price: 95 + rand.Int64N(11), Quantity: 1 + rand.Int64N(20)})
			}
		})
	}
	callers.Wait()
}

func (b *mirrorBench) deposit(account, asset string, amount int) {
	b.load.call(func(ctx context.Context) error {
		_, err := b.load.client.Deposit(ctx, &pb.DepositRequest{Account: account, Asset: asset, Amount: int64(amount)})
		return err
	})
}

// measureFilling measures the first filling of an empty database from a large base.
func (b *mirrorBench) measureFilling(ctx context.Context) error {
	if b.rows == 0 {
		return nil
	}
	b.mirror.KillAndWait()
	if err := b.uploadLargeBase(ctx); err != nil {
		return err
	}
	if _, err := b.database.Query(ctx, "DROP SCHEMA understudy CASCADE"); err != nil {
		return err
	}

	began := time.Now()
	if err := b.startMirror(); err != nil {
		return err
	}
	err := process.Poll(ctx, mirrorTimeout, func() error {
		return demo.ErrorIf(!strings.Contains(b.mirror.Log(), "has caught up"), "the mirror has not caught up")
	})
	if err != nil {
		return err
	}
	elapsed := time.Since(began)

	rows, err := b.database.QueryInt(ctx, "SELECT count(*) FROM understudy.rows")
	mirror, peakErr := readPeakMiB(b.mirror)
	err = errors.Join(err, peakErr, demo.ErrorIf(rows < b.rows, "the database has only %d rows", rows))
	replica := math.MaxInt
	for _, p := range b.replicas {
		peak, peakErr := readPeakMiB(p)
		err = errors.Join(err, peakErr)
		replica = min(replica, peak)
	}

	fmt.Printf("filling_rows=%d\n", rows)
	fmt.Printf("filling_seconds=%.1f\n", elapsed.Seconds())
	fmt.Printf("filling_memory_mib=%d\n", mirror)
	fmt.Printf("filling_memory_x_replica=%.2f\n", float64(mirror)/float64(replica))
	return err
}

// uploadLargeBase creates the rows, and deploys another version, which makes a base due.
func (b *mirrorBench) uploadLargeBase(ctx context.Context) error {
	const rowsPerCall = 5000
	for done := 0; done < b.rows; done += rowsPerCall {
		b.deposit(fmt.Sprint("filler", done), fillerAsset, min(rowsPerCall, b.rows-done))
	}
	filled := time.Now()
	b.deposit("last", exchange.Cash, 1)
	if err := b.upgrade(ctx, "2"); err != nil {
		return err
	}
	b.deposit("last", exchange.Cash, 1)

	store, err := s3.Open(archiveURL)
	if err != nil {
		return err
	}
	reader := &archive.Reader{Store: store}
	return await(ctx, func() error {
		timelines, err := reader.Timelines(ctx, "exchange")
		if err != nil {
			return err
		}
		bases, err := reader.Bases(ctx, timelines[len(timelines)-1])
		return errors.Join(err, demo.ErrorIf(len(bases) == 0 || bases[0].Time.Before(filled), "no base has the rows"))
	})
}

// readCPU returns the CPU time that each process has used.
func readCPU(processes []*process.Process) (times []time.Duration, _ error) {
	const (
		tick                   = 10 * time.Millisecond
		userField, systemField = 11, 12 // counted from the end of the command's name
	)
	for _, p := range processes {
		stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", p.PID()))
		if err != nil {
			return nil, err
		}
		_, rest, _ := strings.Cut(string(stat), ") ")
		fields := strings.Fields(rest)
		user, userErr := strconv.Atoi(fields[userField])
		system, systemErr := strconv.Atoi(fields[systemField])
		if err := errors.Join(userErr, systemErr); err != nil {
			return nil, err
		}
		times = append(times, time.Duration(user+system)*tick)
	}
	return times, nil
}

// readPeakMiB returns the peak resident set size of a process.
func readPeakMiB(p *process.Process) (int, error) {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", p.PID()))
	if err != nil {
		return 0, err
	}
	var kib int
	_, rest, _ := strings.Cut(string(status), "VmHWM:")
	_, err = fmt.Sscan(rest, &kib)
	return kib >> 10, err
}
