package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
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
	"github.com/understudy-rpc/understudy/test/harness/pgproc"
)

// mirrorBench is one run of make bench NAME=mirror, which documents the flags.
type mirrorBench struct {
	*mirroredSite
	callers, rows int
	window        time.Duration

	// The mirrors of this tree and of the revision before it follow the same archive.
	mirrors [2]*benchedMirror
}

// benchedMirror is the mirror of one revision, with a database server of its own.
type benchedMirror struct {
	program  string // empty for this one
	database *pgproc.Server
	process  *process.Process
}

func (m *benchedMirror) start(release string) (err error) {
	m.process, err = process.Start(process.Spec{Name: "mirror", Program: m.program,
		Args: []string{"serve", release, "-archive", archiveURL, "-mirror", m.database.URL(), "-monitoring", "off"}})
	return err
}

func (m *benchedMirror) stop() {
	if m.process != nil {
		m.process.KillAndWait()
	}
}

// awaitFilling waits until the mirror has caught up.
func (m *benchedMirror) awaitFilling(ctx context.Context) error {
	hasCaughtUp := func() bool { return strings.Contains(m.process.Log(), "has caught up") }
	err := process.Poll(ctx, mirrorTimeout, func() error {
		return demo.ErrorIf(!hasCaughtUp() && !m.process.Exited(), "the mirror has not caught up")
	})
	return errors.Join(err, demo.ErrorIf(!hasCaughtUp(), "the mirror's log ends with:\n%s", m.process.Log()))
}

func runMirrorBench(dir string, args []string) error {
	tree, before := new(benchedMirror), new(benchedMirror)
	b := &mirrorBench{mirrors: [2]*benchedMirror{tree, before}}
	flags := flag.NewFlagSet("mirror-bench", flag.ExitOnError)
	flags.StringVar(&before.program, "before", "", "")
	flags.IntVar(&b.callers, "callers", 1, "")
	flags.IntVar(&b.rows, "rows", 0, "")
	flags.DurationVar(&b.window, "window", time.Second, "")
	if err := flags.Parse(args); err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(context.Background(), mirrorTimeout)
	defer cancel()
	return withMirroredSite(ctx, dir, func(s *mirroredSite) (err error) {
		b.mirroredSite = s
		tree.database = s.database
		if before.database, err = pgproc.Start(ctx, filepath.Join(dir, "database-before")); err != nil {
			return err
		}
		defer before.database.Close()
		defer b.stopMirrors()

		for _, step := range []func(context.Context) error{
			b.startGroup, b.startMirrors, b.measureLag, b.measureCPU, b.measureHistory, b.measureFilling, b.measureSum,
		} {
			if err := step(ctx); err != nil {
				return err
			}
		}
		return nil
	})
}

// startMirrors starts both mirrors together. The lag depends on the offset between the uploads and
// the polls, which is then about the same for both.
func (b *mirrorBench) startMirrors(ctx context.Context) error {
	if err := b.awaitBase(ctx, time.Time{}); err != nil {
		return err
	}
	for _, m := range b.mirrors {
		if err := m.start(b.release); err != nil {
			return err
		}
	}
	return errors.Join(b.mirrors[0].awaitFilling(ctx), b.mirrors[1].awaitFilling(ctx))
}

func (b *mirrorBench) stopMirrors() {
	for _, m := range b.mirrors {
		m.stop()
	}
}

// awaitMirrors waits until both mirrors have the last order.
func (b *mirrorBench) awaitMirrors(ctx context.Context) error {
	for _, m := range b.mirrors {
		if err := awaitTrue(ctx, m.database, b.lastOrderQuery()); err != nil {
			return fmt.Errorf("%w; the mirror's log ends with:\n%s", err, m.process.Log())
		}
	}
	return nil
}

// figure is a measurement of this tree's mirror, and of the one before.
type figure [2]float64

func (f figure) print(name string) { fmt.Printf("%s=%.2f\n%[1]s_before=%.2[3]f\n", name, f[0], f[1]) }

func (f figure) printRatio(name string) { fmt.Printf("%s_x_before=%.2f\n", name, f[0]/f[1]) }

// queryBoth runs a query whose result is one number in both databases.
func (b *mirrorBench) queryBoth(ctx context.Context, query string) (f figure, _ error) {
	for i, m := range b.mirrors {
		out, err := m.database.Query(ctx, query)
		if err != nil {
			return f, err
		}
		if f[i], err = strconv.ParseFloat(out, 64); err != nil {
			return f, err
		}
	}
	return f, nil
}

// execBoth runs statements in both databases.
func (b *mirrorBench) execBoth(ctx context.Context, statements string) error {
	for _, m := range b.mirrors {
		if _, err := m.database.Query(ctx, statements); err != nil {
			return err
		}
	}
	return nil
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
	(SELECT time FROM commits WHERE entry >= c._entry ORDER BY entry LIMIT 1) - c._time)), 2)
FROM exchange_history.balances c`

// measureLag measures the time from an entry to its commit, under traders that pause.
func (b *mirrorBench) measureLag(ctx context.Context) error {
	if err := b.execBoth(ctx, recordCommits); err != nil {
		return err
	}
	for i := range disasterTraders {
		b.load.startTrader(fmt.Sprint("trader", i))
	}
	time.Sleep(b.window)
	b.load.stopTraders()

	if err := b.awaitMirrors(ctx); err != nil {
		return err
	}
	lag, err := b.queryBoth(ctx, lagP99)
	lag.print("lag_p99_x_interval")
	return err
}

// measureCPU compares the mirrors with the backups, under callers that never pause.
func (b *mirrorBench) measureCPU(ctx context.Context) error {
	st, err := awaitHealthy(ctx)
	if err != nil {
		return err
	}
	measured := []*process.Process{b.mirrors[0].process, b.mirrors[1].process}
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
	if err := b.awaitMirrors(ctx); err != nil {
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
	used := func(i int) float64 { return float64((after[i] - before[i]).Microseconds()) }
	backup := (used(2) + used(3)) / 2
	figure{used(0) / backup, used(1) / backup}.print("cpu_x_backup")
	figure{used(0) / float64(orders), used(1) / float64(orders)}.print("cpu_us_per_order")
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

// historyBytes is the size of the history with its indexes, per change.
const historyBytes = `
SELECT sum(pg_total_relation_size(oid)) / sum(reltuples) FROM pg_class
WHERE relkind = 'r' AND relnamespace = 'exchange_history'::regnamespace`

// measureHistory compares the sizes of the two histories, which have the same changes.
func (b *mirrorBench) measureHistory(ctx context.Context) error {
	b.stopMirrors()
	if err := b.execBoth(ctx, "VACUUM ANALYZE"); err != nil {
		return err
	}

	size, err := b.queryBoth(ctx, historyBytes)
	if err != nil {
		return err
	}
	size.print("history_bytes_per_change")
	size.printRatio("history_bytes")
	return nil
}

// measureFilling measures the first filling of an empty database from a large base, for one mirror
// at a time.
func (b *mirrorBench) measureFilling(ctx context.Context) error {
	if b.rows == 0 {
		return nil
	}
	if err := b.uploadLargeBase(ctx); err != nil {
		return err
	}
	if err := b.execBoth(ctx, "DROP SCHEMA understudy, exchange, exchange_history CASCADE"); err != nil {
		return err
	}

	replica := math.MaxInt
	for _, p := range b.replicas {
		peak, err := readPeakMiB(p)
		if err != nil {
			return err
		}
		replica = min(replica, peak)
	}

	var seconds, memory figure
	for i, m := range b.mirrors {
		began := time.Now()
		if err := m.start(b.release); err != nil {
			return err
		}
		if err := m.awaitFilling(ctx); err != nil {
			return err
		}
		seconds[i] = time.Since(began).Seconds()

		peak, err := readPeakMiB(m.process)
		if err != nil {
			return err
		}
		memory[i] = float64(peak)
		m.stop()

		// An autovacuum would otherwise run during a later measurement.
		if _, err := m.database.Query(ctx, "VACUUM ANALYZE"); err != nil {
			return err
		}
	}

	seconds.print("filling_seconds")
	memory.print("filling_memory_mib")
	figure{memory[0] / float64(replica), memory[1] / float64(replica)}.print("filling_memory_x_replica")

	rows, err := b.queryBoth(ctx, "SELECT count(*) FROM exchange.balances")
	return errors.Join(err, demo.ErrorIf(min(rows[0], rows[1]) < float64(b.rows), "the databases have %v rows", rows))
}

const (
	sumOfBalances = `sum(available + reserved) FROM exchange.balances`

	// sumCPU is the mean CPU time of that sum in milliseconds. The first field of schedstat has the
	// time of the server's process in nanoseconds, and would lack that of parallel workers.
	sumCPU = `SET max_parallel_workers_per_gather = 0;
CREATE TEMP VIEW cpu AS SELECT split_part(pg_read_file('/proc/self/schedstat'), ' ', 1)::bigint / 1e6;
CREATE TEMP TABLE began AS TABLE cpu;
DO 'BEGIN FOR i IN 1..5 LOOP PERFORM ` + sumOfBalances + `; END LOOP; END';
SELECT ((TABLE cpu) - (TABLE began)) / 5`
)

// measureSum compares the databases' CPU time for a sum over a table.
func (b *mirrorBench) measureSum(ctx context.Context) error {
	// This also fills the caches.
	sum, err := b.queryBoth(ctx, "SELECT "+sumOfBalances)
	if err != nil {
		return err
	}
	if sum[0] != sum[1] {
		return fmt.Errorf("the databases have the sums %v", sum)
	}

	cpu, err := b.queryBoth(ctx, sumCPU)
	if err != nil {
		return err
	}
	cpu.print("sum_cpu_ms")
	cpu.printRatio("sum_cpu")
	return nil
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
	return b.awaitBase(ctx, filled)
}

// awaitBase waits until the archive has a base that is not older than since.
func (b *mirrorBench) awaitBase(ctx context.Context, since time.Time) error {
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
		if len(timelines) == 0 {
			return errors.New("the archive is empty")
		}
		bases, err := reader.Bases(ctx, timelines[len(timelines)-1])
		return errors.Join(err, demo.ErrorIf(len(bases) == 0 || bases[0].Time.Before(since), "no base is that new"))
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
