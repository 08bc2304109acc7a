package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/understudy-rpc/understudy/examples/exchange"
	pb "github.com/understudy-rpc/understudy/examples/exchange/exchangepb"
	"github.com/understudy-rpc/understudy/test/harness/demo"
	"github.com/understudy-rpc/understudy/test/harness/s3proc"
)

const (
	badAmount = 777_000_000 // of the deposit to ada, as in the runbook

	disasterTraders = 8
	tradesPerKill   = 150
	disasterTimeout = 5 * time.Minute
)

// disaster is one run of disaster.suite.sh. ../README.md lists its steps and its checks.
type disaster struct {
	site    *site
	runbook *runbook
	load    *load // until the site is destroyed
	resumed *load // after the restore

	replies observations // to the calls before the bad one
	rows    dump         // just before the bad call
	tally   demo.Tally   // of load, when the site was destroyed
	verdict demo.Verdict
}

// runDisaster runs the suite with its files in dir, and reports whether all checks have passed.
func runDisaster(dir string) (ok bool, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), disasterTimeout)
	defer cancel()

	d := new(disaster)
	if d.runbook, err = readRunbook(); err != nil {
		return false, err
	}
	bucket, err := s3proc.StartSeaweedFS(ctx, filepath.Join(dir, "bucket"))
	if err != nil {
		return false, err
	}
	defer bucket.Close()
	if err := errors.Join(bucket.Setenv(), os.Chdir(dir)); err != nil {
		return false, err
	}
	if d.site, err = newSite(filepath.Join(dir, "site")); err != nil {
		return false, err
	}
	defer func() { err = errors.Join(err, d.site.destroy()) }()

	for _, step := range []func(context.Context) error{
		d.start, d.tradeUntilBadCall, d.tradeAfterBadCall, d.findBadCall, d.repair, d.destroy,
		d.restoreBeforeBadCall, d.verifyState, d.verifyOpenStreams, d.verifyPositions, d.undoRestore,
	} {
		if err := step(ctx); err != nil {
			for name, p := range d.site.replicas {
				fmt.Printf("the log of %s ends with:\n%s\n", name, p.Log())
			}
			d.verdict.Print(os.Stdout)
			return false, err
		}
	}
	return d.report(), nil
}

func (d *disaster) report() (ok bool) {
	var calls, failed int
	for _, t := range []demo.Tally{d.tally, d.resumed.Tally()} {
		calls += t.Calls
		failed += t.Failed
		for _, f := range t.Failures {
			fmt.Printf("%d calls failed like this: %s\n", f.Count, f.First)
		}
	}

	v := d.verdict
	v.Print(os.Stdout)
	fmt.Printf("calls=%d failed=%d lost=%d duplicated=%d rows=%d discarded_trades=%d\n", calls, failed,
		v.Lost, v.Duplicated, len(d.rows), len(d.load.observed.Trades)-len(d.replies.Trades))
	return failed+v.Lost+v.Duplicated == 0
}

// start creates the group, and starts the traders and the subscribers.
func (d *disaster) start(ctx context.Context) error {
	if err := d.site.create(ctx); err != nil {
		return err
	}
	if err := awaitFirstBase(ctx); err != nil {
		return err
	}

	conn, err := d.site.dial()
	if err != nil {
		return err
	}
	context.AfterFunc(ctx, func() { _ = conn.Close() }) // it fails only if it is repeated
	d.load = &load{client: pb.NewExchangeClient(conn), traders: disasterTraders}
	d.load.Start()
	d.load.startTrader("ada")
	return nil
}

// tradeThroughKills kills two primaries under load, and then stops the traders.
func (d *disaster) tradeThroughKills(ctx context.Context) error {
	defer d.load.stopTraders()
	for range 2 {
		if err := d.load.awaitTrades(ctx, tradesPerKill); err != nil {
			return err
		}
		if err := d.site.killPrimary(ctx); err != nil {
			return err
		}
	}
	return d.load.awaitTrades(ctx, tradesPerKill)
}

// awaitTrades waits until the traders have made n more trades.
func (l *load) awaitTrades(ctx context.Context, n int) error {
	count := func() int {
		l.mu.Lock()
		defer l.mu.Unlock()
		return len(l.observed.Trades)
	}
	want := count() + n
	return await(ctx, func() error { return demo.ErrorIf(count() < want, "the traders make too few trades") })
}

// awaitExpiry waits until the book has no order with a TTL.
func awaitExpiry(ctx context.Context) error {
	return await(ctx, func() error {
		timers, err := shell(ctx, "understudyctl scan exchange understudy.timer.expiry")
		return errors.Join(err, demo.ErrorIf(timers != "", "an order has not expired"))
	})
}

// tradeUntilBadCall makes the bad call while the traders pause, so that the checker knows which
// calls precede it without reading the archive.
func (d *disaster) tradeUntilBadCall(ctx context.Context) error {
	if err := d.tradeThroughKills(ctx); err != nil {
		return err
	}
	err := awaitExpiry(ctx)
	if err != nil {
		return err
	}

	// The last good call leaves a pending timer. A restore that ends too early lacks it.
	l := d.load
	l.place(&pb.PlaceRequest{Account: "ada", Symbol: symbol, Side: pb.Side_BUY, Price: 1, Quantity: 1,
		Ttl: durationpb.New(time.Hour)})
	d.replies = l.observed
	d.replies.Orders = maps.Clone(l.observed.Orders)
	d.replies.Trades = slices.Clone(l.observed.Trades)
	if d.rows, err = readDump(ctx, "exchange"); err != nil {
		return err
	}

	fmt.Println("making the bad call")
	_, err = l.client.Deposit(ctx, &pb.DepositRequest{Account: "ada", Asset: exchange.Cash, Amount: badAmount})
	return err
}

// tradeAfterBadCall makes the calls that a repair must keep, and that a restore discards.
func (d *disaster) tradeAfterBadCall(ctx context.Context) error {
	for i := range disasterTraders {
		d.load.startTrader(fmt.Sprint("late", i))
	}
	return d.tradeThroughKills(ctx)
}

// repair reads the rows before the bad call, and reverses it. The group must then pass the audit
// against all replies, including those after the bad call.
func (d *disaster) repair(ctx context.Context) error {
	r := d.runbook
	if _, err := r.run(ctx, stepExportBefore, `wrote before.snap`); err != nil {
		return err
	}
	exported, err := readDump(ctx, "--snapshot before.snap")
	if err != nil {
		return err
	}
	verifyDump("the export", exported, d.rows, &d.replies.Verdict)

	var available [2]int64
	if _, err := r.run(ctx, stepExportAfter, `wrote after.snap`); err != nil {
		return err
	}
	for i, step := range []runbookStep{stepGetBefore, stepGetAfter} {
		found, err := r.run(ctx, step, `"available": *"(\d+)"`)
		if err != nil {
			return err
		}
		available[i], _ = strconv.ParseInt(found[1], 10, 64) // the comparison below reports an error
	}
	if available[1]-available[0] != badAmount {
		return fmt.Errorf("the exports have the balances %v, which do not differ by the bad amount", available)
	}

	// The second call has the same idempotency key, and must change nothing.
	for _, step := range []runbookStep{stepRepair, stepRepair, stepGetRepaired} {
		if _, err := r.run(ctx, step, `"available"`); err != nil {
			return err
		}
	}
	return d.verifyRepair(ctx)
}

func (d *disaster) verifyRepair(ctx context.Context) error {
	rows, err := readDump(ctx, "exchange")
	if err != nil {
		return err
	}
	state, err := rows.state()
	if err != nil {
		return err
	}

	v := verify(d.load.observed, map[string]replicaState{"the repaired group": state})
	v.Print(os.Stdout)
	fmt.Printf("repaired: lost=%d duplicated=%d later_trades=%d\n", v.Lost, v.Duplicated,
		len(d.load.observed.Trades)-len(d.replies.Trades))
	return demo.ErrorIf(v.Lost+v.Duplicated > 0, "the repaired group fails the audit")
}

// destroy destroys the site while the subscribers, which are past the bad call, have open streams.
func (d *disaster) destroy(ctx context.Context) error {
	if err := await(ctx, d.load.checkCaughtUp); err != nil {
		return err
	}
	if err := awaitArchivedRepair(ctx); err != nil {
		return err
	}

	fmt.Println("destroying the replicas, etcd and their disks")
	d.tally = d.load.Tally()
	return d.site.destroy()
}

// awaitFirstBase waits until the archive is restorable, as its guide tells operators to check. If
// the kills came first, the first base could be later than the bad call.
func awaitFirstBase(ctx context.Context) error {
	return await(ctx, func() error {
		status, err := shell(ctx, "understudyctl snapshot status "+archiveURL)
		isRestorable := strings.Contains(status, "restorable  entry")
		return errors.Join(err, demo.ErrorIf(!isRestorable, "the archive has no base: %s", status))
	})
}

// awaitArchivedRepair waits until the bucket has the repair, which is the last call. The primary
// uploads once a second, so an earlier disaster would rightly lose it, and undoRestore expects it.
func awaitArchivedRepair(ctx context.Context) error {
	began := time.Now()
	err := await(ctx, func() error {
		calls, err := shell(ctx, "understudyctl log exchange "+archiveURL+" --since 2h --method Withdraw")
		hasRepair := strings.Contains(calls, fmt.Sprintf(`"amount":"%d"`, badAmount))
		return errors.Join(err, demo.ErrorIf(!hasRepair, "the archive lacks the repair"))
	})
	fmt.Printf("waited %v for the archive to have the repair\n", time.Since(began).Round(time.Millisecond))
	return err
}

// findBadCall follows the steps of the runbook that need only the bucket.
func (d *disaster) findBadCall(ctx context.Context) error {
	r := d.runbook
	report, err := r.run(ctx, stepVerify, `(?s)^.*restorable +entry.*$`)
	if err != nil {
		return err
	}
	if strings.Count(report[0], "\nrestorable ") != 1 {
		return errors.New("the kills have left a gap in the archive")
	}

	found, err := r.run(ctx, stepFind, fmt.Sprintf(`timeline (\S+)\n(?:.*\n)*(\d+) .*"amount":"%d"`, badAmount))
	if err != nil {
		return err
	}
	r.timeline = found[1]
	r.entry = found[2]

	_, err = r.run(ctx, stepSaveIncident, `ends with +entry `+r.entry+` `)
	return err
}

func (d *disaster) restoreBeforeBadCall(ctx context.Context) error {
	if _, err := d.runbook.run(ctx, stepSaveBefore, `needs release +\S`); err != nil {
		return err
	}
	if err := d.site.startEtcd(ctx); err != nil {
		return err
	}
	if err := d.restore(ctx, stepRestoreIntoEmptyEtcd); err != nil {
		return err
	}

	// The group is degraded while a client reports that it has not reached the new primary yet.
	checkStatus := func() error {
		_, err := d.runbook.run(ctx, stepStatus, `primary`)
		return err
	}
	if err := await(ctx, checkStatus); err != nil {
		return err
	}
	if _, err := d.runbook.run(ctx, stepGetBalance, `"available"`); err != nil {
		return err
	}
	_, err := d.runbook.run(ctx, stepListDiscarded, `"entry":`+d.runbook.entry+`,.*Deposit(?s).*Place`)
	return err
}

// restore runs a restore command, and starts the replicas while it waits.
func (d *disaster) restore(ctx context.Context, step runbookStep) (err error) {
	d.runbook.groupID, err = d.site.restore(ctx, func() error {
		_, err := d.runbook.run(ctx, step, `is the primary of the restored group`)
		return err
	})
	return err
}

// verifyState compares each replica with the rows and with the replies before the bad call.
func (d *disaster) verifyState(ctx context.Context) error {
	states := map[string]replicaState{}
	for _, name := range replicaNames {
		rows, err := readDump(ctx, "exchange --replica="+name)
		if err != nil {
			return err
		}
		verifyDump(name, rows, d.rows, &d.replies.Verdict)
		if states[name], err = rows.state(); err != nil {
			return err
		}
	}
	d.verdict = verify(d.replies, states)
	return nil
}

// verifyOpenStreams checks that each stream that was open in the disaster ends with an error.
func (d *disaster) verifyOpenStreams(ctx context.Context) error {
	l := d.load
	err := await(ctx, func() error {
		ended := l.Tally().Failed - d.tally.Failed
		return demo.ErrorIf(ended < tradeSubscribers+depthSubscribers, "a subscriber has received no error")
	})
	if err != nil {
		return err
	}
	l.subscribing.Wait()

	for code, f := range l.Tally().Failures {
		fmt.Printf("%d open streams ended with %s\n", f.Count, code)
		if strings.HasSuffix(f.First, ": "+io.EOF.Error()) {
			d.verdict.Lost += f.Count
			d.verdict.Addf("a stream ended without an error: %s", f.First)
		}
	}
	for _, f := range l.tradeFeeds {
		verifyFeed(f.name, f.trades, l.observed.Trades, &d.verdict)
	}
	return nil
}

// verifyPositions checks that no subscriber can resume after a discarded trade, even once the group
// has made as many new ones, and that a subscriber that was not ahead receives the first new trade.
func (d *disaster) verifyPositions(ctx context.Context) error {
	conn, err := d.site.dial()
	if err != nil {
		return err
	}
	defer conn.Close()
	stock, err := grpc.NewClient(d.site.addrs["a"], grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer stock.Close()

	l := &load{client: pb.NewExchangeClient(conn), observed: observations{Orders: map[uint64]order{}}}
	d.resumed = l
	kept := len(d.replies.Trades)
	discarded := d.load.observed.Trades[kept:]
	verifyDiscarded := func() {
		for _, t := range discarded {
			verifyRefused(ctx, l.client, t.Number, &d.verdict)
			verifyRefused(ctx, pb.NewExchangeClient(stock), t.Number, &d.verdict)
		}
	}

	verifyDiscarded()
	for i := range disasterTraders {
		l.startTrader(fmt.Sprint("new", i))
	}
	err = l.awaitTrades(ctx, len(discarded)+1)
	l.stopTraders()
	if err != nil {
		return err
	}
	verifyDiscarded()

	next, err := nextTrade(ctx, l.client, uint64(kept))
	if err != nil || newTrade(next) != l.observed.Trades[0] {
		d.verdict.Lost++
		d.verdict.Addf("a subscriber that was not ahead received %v, %v; want %+v", next, err, l.observed.Trades[0])
	}
	return nil
}

// undoRestore returns to the end of the old timeline, whose supply of cash has the deposits of the
// later traders, and the repair.
func (d *disaster) undoRestore(ctx context.Context) error {
	if _, err := d.runbook.run(ctx, stepSaveOldTimeline, `ends with`); err != nil {
		return err
	}
	if err := d.site.destroyReplicas(); err != nil {
		return err
	}
	if err := d.restore(ctx, stepRestoreOverGroup); err != nil {
		return err
	}

	rows, err := readDump(ctx, "exchange")
	if err != nil {
		return err
	}
	want := fmt.Sprintf(`"%d"`, int64(len(d.load.observed.Accounts))*deposit)
	if got := rows[rowID{"supply", exchange.Cash}]; got != want {
		d.verdict.Lost++
		d.verdict.Addf("the supply of cash at the end of the old timeline is %s, want %s", got, want)
	}
	return nil
}
