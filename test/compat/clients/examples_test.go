//go:build unix

package clients

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/stock"
)

var fullLoad = stock.LoadConfig{Subscribers: 1, Workers: 4}

// forEachKind runs a test with a new group for each of the files that users copy.
func forEachKind(t *testing.T, test func(*testing.T, *logGroup, stock.Kind)) {
	for _, kind := range exampleKinds {
		t.Run(kind.Name, func(t *testing.T) { test(t, startLogGroup(t), kind) })
	}
}

// A fault makes a replica unusable, and returns the function that repairs it.
type fault func(replica int) (repair func())

// strikeEntryReplicas applies a fault to the replica of each client, as the primary and as a
// backup. The clients must make progress before the repair.
func (g *logGroup) strikeEntryReplicas(name string, load *stock.Load, clients []*stock.Client, strike fault) {
	ctx := g.t.Context()
	for _, c := range clients {
		for offset, role := range []string{"the primary", "a backup"} {
			// A handover can make the client move, and so change the role of its replica.
			var victim int
			g.check(process.Poll(ctx, stepTimeout, func() error {
				victim = g.entryReplica(c)
				g.check(g.SetPrimary(ctx, (victim+offset)%stock.GroupSize))
				g.check(load.AwaitProgress(ctx))
				if g.entryReplica(c) != victim {
					return errors.New("the client moves in each handover")
				}
				return nil
			}))

			start := time.Now()
			repair := strike(victim)
			g.check(load.AwaitProgress(ctx))
			g.t.Logf("%s of %s, which %s calls: %+v", name, role, c.Name, load.Delays(c, start))

			repair()
			g.awaitReady()
			g.check(load.AwaitProgress(ctx))
		}
	}
}

func TestExamplesLoseNothingInFreezesKillsAndRestarts(t *testing.T) {
	g := startLogGroup(t)
	clients := g.connectAll(g.Addrs(), 0)
	load := g.StartLoad(t.Context(), fullLoad, clients...)

	g.strikeEntryReplicas("freeze", load, clients, func(i int) func() {
		g.check(g.Replica(i).Stop())
		return func() { g.check(g.Replica(i).Continue()) }
	})
	g.strikeEntryReplicas("kill", load, clients, func(i int) func() {
		g.Replica(i).KillAndWait()
		return func() { g.check(g.Start(i)) }
	})

	g.check(g.RollingRestart(t.Context()))
	g.check(load.AwaitProgress(t.Context()))
	g.finish(load)
}

func TestExamplesLoseNothingInPartitionsOfTheEntryReplica(t *testing.T) {
	g := startLogGroup(t)
	var links [stock.GroupSize]netfault.Link
	clients := g.connectAll(g.startProxies(func(i int) *netfault.Link { return &links[i] }), 0)
	load := g.StartLoad(t.Context(), fullLoad, clients...)

	g.strikeEntryReplicas("partition from the clients", load, clients, func(i int) func() {
		links[i].Stall()
		return links[i].Resume
	})
	// The replica executes calls whose replies are lost, so only their keys prevent a repetition.
	g.strikeEntryReplicas("loss of the replies", load, clients, func(i int) func() {
		links[i].StallReplies()
		return links[i].Resume
	})
	g.strikeEntryReplicas("partition from the peers", load, clients, func(i int) func() {
		g.forEachPeerLink(i, (*netfault.Link).Stall)
		return func() { g.forEachPeerLink(i, (*netfault.Link).Resume) }
	})

	// A NAT forgets all connections, so only a new one gets an answer.
	start := time.Now()
	for i := range links {
		links[i].HalfOpen()
	}
	g.check(load.AwaitProgress(t.Context()))
	for _, c := range clients {
		t.Logf("silent loss of all connections of %s: %+v", c.Name, load.Delays(c, start))
	}
	g.finish(load)
}

func TestExamplesLoseNothingInAnOutageOfTheWholeGroup(t *testing.T) {
	const outage = 30 * time.Second

	g := startLogGroup(t)
	clients := g.connectAll(g.Addrs(), 0)
	load := g.StartLoad(t.Context(), fullLoad, clients...)
	g.check(load.AwaitProgress(t.Context()))

	start := time.Now()
	for i := range stock.GroupSize {
		g.Replica(i).Kill()
	}
	time.Sleep(outage)
	g.check(g.Start(0, 1, 2))
	g.check(load.AwaitProgress(t.Context()))
	g.finish(load)

	for _, c := range clients {
		t.Logf("%s: %+v", c.Name, load.Delays(c, start))
	}
}

// Each call ends before the replica's time to answer a health check is up.
func TestExamplesLeaveAFrozenReplicaBetweenShortCalls(t *testing.T) {
	forEachKind(t, func(t *testing.T, g *logGroup, kind stock.Kind) {
		const entry = 1
		ctx := t.Context()
		g.check(g.SetPrimary(ctx, 0))
		c := g.connect(kind, g.Addrs(), entry)

		g.check(g.Replica(entry).Stop())
		g.check(process.Poll(ctx, stepTimeout, func() error {
			time.Sleep(600 * time.Millisecond) // the client is idle for two check intervals
			_, err := c.Do(ctx, stock.Command{Do: stock.DoAppend, Text: rand.Text(), TimeoutMs: 150})
			return err
		}))
	})
}

// Each worker abandons an attempt at a frozen replica, and then takes one job. More jobs are in the
// queue when that replica continues. The workers with new keys show that the attempts take those.
func TestExampleWorkersMissNoJobWhenAFrozenReplicaContinues(t *testing.T) {
	t.Run("same key", func(t *testing.T) {
		forEachKind(t, func(t *testing.T, g *logGroup, kind stock.Kind) {
			if g.countMissedJobs(kind, stock.DoTake) != 0 {
				t.Error("the function for waiting calls has missed jobs")
			}
		})
	})
	t.Run("new keys", func(t *testing.T) {
		forEachKind(t, func(t *testing.T, g *logGroup, kind stock.Kind) {
			if g.countMissedJobs(kind, stock.DoTakeOnce) == 0 {
				t.Error("no abandoned attempt has taken a job, so the other subtest proves nothing")
			}
		})
	})
}

// countMissedJobs freezes a backup at which workers call Take with the command take. It returns the
// number of jobs that no worker has received.
func (g *logGroup) countMissedJobs(kind stock.Kind, take string) int {
	const (
		workers = 30
		jobs    = 2 * workers
		entry   = 1
	)
	ctx := g.t.Context()
	g.check(g.SetPrimary(ctx, 0))
	var links [stock.GroupSize]netfault.Link
	c := g.connect(kind, g.startProxies(func(i int) *netfault.Link { return &links[i] }), entry)
	g.drainJobs(c)

	g.check(g.HoldTakes(ctx, entry, true))
	var working sync.WaitGroup
	for range workers {
		working.Go(func() {
			for job := (stock.Reply{}); job.Number == 0; {
				var err error
				if job, err = c.Do(ctx, stock.Command{Do: take, WaitMs: 200}); err != nil {
					g.t.Errorf("%s: %v", take, err)
					return
				}
			}
		})
	}

	// The replica freezes with the requests in its memory. Their cancellations are late, as when a
	// paused machine drops packets.
	g.awaitTakes([]int{entry}, func(takes stock.Takes) bool { return takes.Open == workers })
	links[entry].Stall()
	g.check(g.Replica(entry).Stop())

	// Let the first waits at the next replica end with nothing.
	g.awaitTakes([]int{0, 2}, func(takes stock.Takes) bool { return takes.Ended >= workers })
	for range jobs {
		_, err := c.Append(ctx)
		g.check(err)
	}
	working.Wait()

	g.check(g.Replica(entry).Continue())
	g.awaitReady()
	g.check(g.HoldTakes(ctx, entry, false))
	g.awaitTakes([]int{entry}, func(takes stock.Takes) bool { return takes.Open == 0 })
	links[entry].Resume()

	missed := jobs - workers - g.drainJobs(c)
	g.t.Logf("the workers have missed %d of %d jobs", missed, jobs)
	return missed
}

// drainJobs takes jobs until none is left, and returns their number.
func (g *logGroup) drainJobs(c *stock.Client) (n int) {
	for ; ; n++ {
		job, err := c.Do(g.t.Context(), stock.Command{Do: stock.DoTakeOnce, WaitMs: 1})
		g.check(err)
		if job.Number == 0 {
			return n
		}
	}
}

func TestExamplesRepeatAWaitHoweverItEnds(t *testing.T) {
	forEachKind(t, func(t *testing.T, g *logGroup, kind stock.Kind) {
		ctx := t.Context()
		c := g.connect(kind, g.Addrs(), 0)
		g.drainJobs(c)

		for _, code := range []codes.Code{codes.OK, codes.NotFound, codes.DeadlineExceeded, codes.FailedPrecondition} {
			before := g.received().Calls
			var job stock.Reply
			done := make(chan error, 1)
			go func() {
				var err error
				job, err = c.Do(ctx, stock.Command{Do: stock.DoTake, WaitMs: 10, Code: code})
				done <- err
			}()

			g.check(process.Poll(ctx, stepTimeout, func() error {
				if g.received().Calls < before+3 {
					return fmt.Errorf("the client does not repeat a wait that ends with %v", code)
				}
				return nil
			}))
			added, err := c.Append(ctx)
			g.check(errors.Join(err, <-done))
			if job.Number != added.Number {
				t.Errorf("after %v: got job %d, want %d", code, job.Number, added.Number)
			}
		}

		// These results look like the end of a wait, but they are stored, and would never change.
		for _, code := range []codes.Code{codes.OK, codes.NotFound} {
			bounded, cancel := context.WithTimeout(ctx, stepTimeout)
			_, err := c.Do(bounded, stock.Command{Do: stock.DoWaitFail, Code: code})
			cancel()
			if status.Code(err) != code {
				t.Errorf("got %v, want the stored result %v", err, code)
			}
		}
	})
}

func TestExamplesSendOneCopyAtThreeTimesTheCapacity(t *testing.T) {
	const (
		workMs = 30
		calls  = 1000
	)

	forEachKind(t, func(t *testing.T, g *logGroup, kind stock.Kind) {
		c := g.connect(kind, g.Addrs(), 0)
		before := g.received().Calls

		var calling sync.WaitGroup
		var rejected atomic.Int64
		ticker := time.NewTicker(workMs * time.Millisecond / 3)
		defer ticker.Stop()
		for range calls {
			<-ticker.C
			calling.Go(func() {
				_, err := c.Do(t.Context(), stock.Command{Do: stock.DoAppend, Text: rand.Text(), WorkMs: workMs})
				if status.Code(err) == codes.ResourceExhausted {
					rejected.Add(1)
				} else if err != nil {
					t.Error(err)
				}
			})
		}
		calling.Wait()

		copies := g.received().Calls - before
		t.Logf("%d calls, %d copies, %d rejected", calls, copies, rejected.Load())
		if copies != calls || rejected.Load() == 0 {
			t.Error("want one copy of each call, and a group that rejects some")
		}
	})
}

func TestExamplesSendALargeRequestOverASlowLink(t *testing.T) {
	forEachKind(t, func(t *testing.T, g *logGroup, kind stock.Kind) {
		link := &netfault.Link{Wrap: (&bottleneck{bitsPerSecond: 2_000_000}).wrap}
		c := g.connect(kind, g.startProxies(func(int) *netfault.Link { return link }), 0)
		before := g.received().Calls

		start := time.Now()
		_, err := c.Do(t.Context(), stock.Command{Do: stock.DoAppend, Text: "large", Padding: 900_000})
		g.check(err)
		t.Logf("900 KB took %v", time.Since(start))

		if copies := g.received().Calls - before; copies != 1 {
			t.Errorf("the client has sent %d copies, want 1", copies)
		}
	})
}

func TestBlockedExamplesKeepTheirReplica(t *testing.T) {
	const (
		blocks  = 4
		blockMs = 3000
		// A client rightly leaves a replica that answers later than this. With the default, the
		// delay below would leave a busy machine only 150 ms for each check.
		checkIntervalMs = 1500
	)

	forEachKind(t, func(t *testing.T, g *logGroup, kind stock.Kind) {
		ctx := t.Context()
		c, err := g.StartClient(kind)
		g.check(err)
		c.Options.CheckIntervalMs = checkIntervalMs
		g.check(c.Connect(ctx, g.Addrs(), 0))
		load := g.StartLoad(ctx, stock.LoadConfig{Subscribers: 1}, c)

		// The delay lets each block begin while a check is unanswered. It would also make the
		// client's replica lose a race against the others.
		g.check(g.SetCheckFault(ctx, 0, stock.CheckFault{Delay: 100 * time.Millisecond}))
		for range blocks {
			before := g.received().Checks
			g.check(process.Poll(ctx, stepTimeout, func() error {
				if g.received().Checks == before {
					return errors.New("the client sends no health check")
				}
				return nil
			}))

			_, err := c.Do(ctx, stock.Command{Do: stock.DoBlock, WaitMs: blockMs})
			g.check(err)
			g.check(load.AwaitProgress(ctx))
			if entry := g.entryReplica(c); entry != 0 {
				t.Fatalf("the client has moved to replica %d", entry)
			}
		}
		g.finish(load)
	})
}

func TestExamplesReturnFinalErrorsAtOnce(t *testing.T) {
	forEachKind(t, func(t *testing.T, g *logGroup, kind stock.Kind) {
		c := g.connect(kind, g.Addrs(), 0)
		wantOneAttempt := func(command stock.Command, want codes.Code) {
			t.Helper()
			before := g.received().Calls
			_, err := c.Do(t.Context(), command)
			if attempts := g.received().Calls - before; status.Code(err) != want || attempts != 1 {
				t.Errorf("got %v after %d attempts, want %v after one", err, attempts, want)
			}
		}

		// The clients retry Unknown and Internal only if they are not stored under the key.
		for _, code := range []codes.Code{
			codes.Unknown, codes.InvalidArgument, codes.NotFound, codes.AlreadyExists, codes.PermissionDenied,
			codes.ResourceExhausted, codes.FailedPrecondition, codes.OutOfRange, codes.Unimplemented, codes.Internal,
			codes.DataLoss, codes.Unauthenticated,
		} {
			wantOneAttempt(stock.Command{Do: stock.DoFail, Code: code}, code)
		}
		wantOneAttempt(stock.Command{Do: stock.DoSubscribe, After: 1 << 30}, codes.OutOfRange)

		// A read's error is not stored. The limits end the retries if the client makes any.
		start := time.Now()
		wantOneAttempt(stock.Command{Do: stock.DoFailRead, TimeoutMs: 5000}, codes.Unknown)
		logFigure(t, "a read's plain error took %v", time.Since(start).Round(time.Millisecond))
		wantOneAttempt(stock.Command{Do: stock.DoFailStream, AbortAfterMs: 5000}, codes.Unknown)
	})
}

func TestExamplesReportThatACallWithoutTimeMayHaveBeenExecuted(t *testing.T) {
	forEachKind(t, func(t *testing.T, g *logGroup, kind stock.Kind) {
		ctx := t.Context()
		c := g.connect(kind, g.Addrs(), 0)
		wantTimeout := func(command stock.Command) stock.Reply {
			t.Helper()
			reply, err := c.Do(ctx, command)
			isInDoubt := strings.Contains(reply.Message, "may have been executed")
			if status.Code(err) != codes.DeadlineExceeded || !isInDoubt {
				t.Fatalf("got %v, want a timeout that leaves the outcome open", err)
			}
			return reply
		}

		for _, code := range []codes.Code{codes.Unavailable, codes.Aborted, codes.Canceled, codes.DeadlineExceeded} {
			before := g.received().Calls
			wantTimeout(stock.Command{Do: stock.DoFail, Code: code, TimeoutMs: 1000})
			if attempts := g.received().Calls - before; attempts < 2 || attempts > 10 {
				t.Errorf("%v was sent %d times in a second, want retries with backoff", code, attempts)
			}
		}

		// This call is executed after its time is up. Its error has the key that finds the result.
		first, err := c.Append(ctx)
		g.check(err)
		slow := stock.Command{Do: stock.DoAppend, Text: "slow", WorkMs: 1000, TimeoutMs: 500}
		slow.Key = wantTimeout(slow).Key
		slow.TimeoutMs = 0
		again, err := c.Do(ctx, slow)
		g.check(err)
		if again.Number != first.Number+1 {
			t.Errorf("the repeated call has added entry %d, want the stored entry %d", again.Number, first.Number+1)
		}

		_, err = c.Do(ctx, stock.Command{Do: stock.DoAppend, Text: "late", TimeoutMs: 120_000})
		if err == nil {
			t.Error("the client accepts a timeout that can outlast the key")
		}
	})
}

func TestClosingAnExampleEndsItsCallsAndSubscriptions(t *testing.T) {
	forEachKind(t, func(t *testing.T, g *logGroup, kind stock.Kind) {
		ctx, cancel := context.WithTimeout(t.Context(), stepTimeout)
		defer cancel()
		c := g.connect(kind, g.Addrs(), 0)
		g.drainJobs(c)
		before := g.received().Calls

		commands := []stock.Command{{Do: stock.DoSubscribe}, {Do: stock.DoTake, WaitMs: 50_000}}
		ended := make(chan error, len(commands))
		for _, command := range commands {
			go func() {
				_, err := c.Do(ctx, command)
				ended <- err
			}()
		}
		g.check(process.Poll(ctx, stepTimeout, func() error {
			if g.received().Calls < before+int64(len(commands)) {
				return errors.New("the calls do not arrive")
			}
			return nil
		}))

		_, err := c.Do(ctx, stock.Command{Do: stock.DoClose})
		g.check(err)
		for range commands {
			if err := <-ended; err == nil || !strings.Contains(err.Error(), "the client is closed") {
				t.Errorf("got %v, want the error of a closed client", err)
			}
		}
	})
}

// An attempt can be canceled just as its replayed result arrives. It then has the trailer of a
// final result, but no result. A move cancels attempts in the same way as closing does.
func TestExamplesDoNotReturnACanceledAttempt(t *testing.T) {
	const (
		rounds  = 20
		callers = 16
	)

	forEachKind(t, func(t *testing.T, g *logGroup, kind stock.Kind) {
		ctx := t.Context()
		c := g.connect(kind, g.Addrs(), 0)
		replayed := stock.Command{Do: stock.DoAppend, Text: "once", Key: "once"}

		for range rounds {
			g.check(c.Connect(ctx, g.Addrs()[:1], 0))
			var started, calling sync.WaitGroup
			started.Add(callers)
			for range callers {
				calling.Go(func() {
					_, err := c.Do(ctx, replayed)
					started.Done()
					for err == nil {
						_, err = c.Do(ctx, replayed)
					}
					if !strings.Contains(err.Error(), "closed") {
						t.Errorf("got %v, want the error of a closed client", err)
					}
				})
			}

			started.Wait()
			_, err := c.Do(ctx, stock.Command{Do: stock.DoClose})
			g.check(err)
			calling.Wait()
		}
	})
}

// If a client replaced that key with a random one, the caller's own retry would execute again.
func TestExamplesDoNotReplaceAKeyInTheMetadata(t *testing.T) {
	forEachKind(t, func(t *testing.T, g *logGroup, kind stock.Kind) {
		c := g.connect(kind, g.Addrs(), 0)

		_, err := c.Do(t.Context(), stock.Command{Do: stock.DoAppend, Text: "a", MetadataKey: "mine"})
		if status.Code(err) != codes.InvalidArgument {
			t.Errorf("got %v, want InvalidArgument", err)
		}
	})
}

// If a client took an empty key for none, the caller's own retry would execute again.
func TestExamplesDoNotReplaceAnEmptyKey(t *testing.T) {
	forEachKind(t, func(t *testing.T, g *logGroup, kind stock.Kind) {
		c := g.connect(kind, g.Addrs(), 0)

		_, err := c.Do(t.Context(), stock.Command{Do: stock.DoAppend, Text: "a", EmptyKey: true})
		if status.Code(err) != codes.InvalidArgument {
			t.Errorf("got %v, want InvalidArgument", err)
		}
	})
}

func TestExamplesSendTheCallersMetadata(t *testing.T) {
	forEachKind(t, func(t *testing.T, g *logGroup, kind stock.Kind) {
		c := g.connect(kind, g.Addrs(), 0)
		for _, do := range []string{stock.DoAppend, stock.DoTake, stock.DoSubscribe} {
			before := g.received().WithToken
			// The subscription ends at once, because its position is in the future.
			_, err := c.Do(t.Context(), stock.Command{Do: do, Text: "a", WaitMs: 1, After: 1 << 30, Token: "secret"})
			if g.received().WithToken == before {
				t.Errorf("%s has not sent the token, and has returned %v", do, err)
			}
		}
	})
}

func TestSignalEndsTheBufferedMessagesOfTheNodeExample(t *testing.T) {
	ctx := t.Context()
	g := startLogGroup(t)
	c := g.connect(stock.Node, g.Addrs(), 0)

	for range 5 {
		_, err := c.Append(ctx)
		g.check(err)
	}
	yielded, err := c.Do(ctx, stock.Command{Do: stock.DoAbortReading})
	g.check(err)
	if yielded.Number != 1 {
		t.Errorf("the subscription has yielded %d messages after the signal", yielded.Number-1)
	}
}
