package scenario

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/typepb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// feedItem is every message of the service test.Feed. Name is the key, Number a position or a
// count, and DefaultValue the payload.
type feedItem = typepb.Field

const (
	feedAppend, feedSet    = "/test.Feed/Append", "/test.Feed/Set"
	feedEvents, feedLatest = "/test.Feed/Events", "/test.Feed/Latest"
	feedLoop, feedOrdered  = "/test.Feed/Loop", "/test.Feed/Ordered"
	feedKeyless            = "/test.Feed/Keyless"
)

var (
	feedItems  = understudy.NewTable[*feedItem]("items")  // by key and number
	feedCounts = understudy.NewTable[*feedItem]("counts") // by key
	feedValues = understudy.NewTable[*feedItem]("values") // by key

	feedDesc = testservice.Describe("test.Feed",
		testservice.Unary("Append", (*feedGroup).serveAppend),
		testservice.Unary("Set", (*feedGroup).serveSet),
		feedStream("Events", (*feedGroup).serveEvents).ReadOnly(),
		feedStream("Latest", (*feedGroup).serveLatest).ReadOnly(),
		feedStream("Loop", (*feedGroup).serveLoop).ReadOnly(),
		feedStream("Keyless", (*feedGroup).serveKeyless).ReadOnly(),
		feedStream("Ordered", (*feedGroup).serveLatest))
)

type feedServer = grpc.ServerStreamingServer[feedItem]

func feedStream(name string, serve func(*feedGroup, *feedItem, feedServer) error) testservice.Method {
	return testservice.Streaming[*feedGroup, *feedItem, *feedItem](name, false, true,
		func(g *feedGroup, s grpc.ServerStream) error {
			req := new(feedItem)
			if err := s.RecvMsg(req); err != nil {
				return err
			}
			return serve(g, req, &grpc.GenericServerStream[feedItem, feedItem]{ServerStream: s})
		})
}

// feedGroup is a group that runs test.Feed, and the service itself.
type feedGroup struct {
	*understudytest.Cluster
	t    *testing.T
	conn *grpc.ClientConn

	// before, if it is set before the first subscription, runs first in each call of Events' next.
	before func(ctx context.Context, req, last *feedItem) error
	calls  atomic.Int64 // of Events' next
}

// serveAppend adds Number events.
func (*feedGroup) serveAppend(ctx context.Context, req *feedItem) (*feedItem, error) {
	count, _ := feedCounts.Get(ctx, understudy.Path(req.Name))
	n := count.GetNumber()
	for range req.Number {
		n++
		feedItems.Put(ctx, understudy.Key(req.Name, n),
			&feedItem{Number: n, DefaultValue: req.DefaultValue, Options: req.Options})
	}
	feedCounts.Put(ctx, understudy.Path(req.Name), &feedItem{Number: n})
	return &feedItem{Number: n}, nil
}

func (*feedGroup) serveSet(ctx context.Context, req *feedItem) (*feedItem, error) {
	feedValues.Put(ctx, understudy.Path(req.Name), &feedItem{Number: req.Number, DefaultValue: req.DefaultValue})
	return req, nil
}

// serveEvents sends the events after Number. A negative value of the key revokes the permission.
func (g *feedGroup) serveEvents(req *feedItem, s feedServer) error {
	return understudy.Follow(s, func(ctx context.Context, last *feedItem) (*feedItem, error) {
		g.calls.Add(1)
		if g.before != nil {
			if err := g.before(ctx, req, last); err != nil {
				return nil, err
			}
		}
		if v, _ := feedValues.Get(ctx, understudy.Path(req.Name)); v.GetNumber() < 0 {
			return nil, status.Error(codes.PermissionDenied, "revoked")
		}
		if item, ok := feedItems.Get(ctx, understudy.Key(req.Name, max(req.Number, last.GetNumber())+1)); ok {
			return item, nil
		}
		return nil, nil
	})
}

// serveLatest sends the key's value, which is an empty message at first.
func (*feedGroup) serveLatest(req *feedItem, s feedServer) error {
	return understudy.Follow(s, func(ctx context.Context, _ *feedItem) (*feedItem, error) {
		v, _ := feedValues.Get(ctx, understudy.Path(req.Name))
		return &feedItem{Number: v.GetNumber()}, nil
	})
}

// serveKeyless sends the sum of all values.
func (*feedGroup) serveKeyless(_ *feedItem, s feedServer) error {
	return understudy.Follow(s, func(ctx context.Context, _ *feedItem) (*feedItem, error) {
		sum := new(feedItem)
		for _, v := range feedValues.Scan(ctx, "") {
			sum.Number += v.Number
		}
		return sum, nil
	})
}

// serveLoop is like serveEvents, but uses Wait, with a timeout of OneofIndex seconds.
func (*feedGroup) serveLoop(req *feedItem, s feedServer) error {
	ctx := s.Context()
	last := &feedItem{Number: req.Number}
	understudy.LastDelivered(ctx, last)
	for {
		err := understudy.Wait(ctx, time.Duration(req.OneofIndex)*time.Second, func() bool {
			count, _ := feedCounts.Get(ctx, understudy.Path(req.Name))
			return count.GetNumber() > last.Number
		})
		if err != nil {
			return err
		}
		after := understudy.After(understudy.Key(req.Name, last.Number))
		for _, last = range feedItems.Scan(ctx, understudy.Path(req.Name), after) {
			if err := s.Send(last); err != nil {
				return err
			}
		}
	}
}

// feedOptions returns the replicas' options for test.Feed, followed by more.
func feedOptions(more ...replica.Option) understudytest.Option {
	opts := []replica.Option{replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)}
	for _, method := range []string{feedAppend, feedSet, feedEvents, feedLatest, feedLoop, feedOrdered} {
		opts = append(opts, replica.WithKey(method, "name"))
	}
	return understudytest.ReplicaOptions(append(opts, more...)...)
}

// withFeeds runs test in fake time against a group of n replicas at Stable.
func withFeeds(t *testing.T, n int, test func(*testing.T, *feedGroup), opts ...understudytest.Option) {
	t.Parallel()
	runFeeds(t, n, test, opts...)
}

// runFeeds is like withFeeds, but no other test runs meanwhile.
func runFeeds(t *testing.T, n int, test func(*testing.T, *feedGroup), opts ...understudytest.Option) {
	synctest.Test(t, func(t *testing.T) {
		g := &feedGroup{t: t}
		register := func(r grpc.ServiceRegistrar) replica.Snapshotter {
			r.RegisterService(&feedDesc, g)
			return nil
		}
		defaults := []understudytest.Option{understudytest.Tables(feedItems, feedCounts, feedValues),
			understudytest.Level(understudy.Stable), understudytest.Logger(verbose), feedOptions()}
		g.Cluster = understudytest.New(t, n, register, append(defaults, opts...)...)
		g.conn = g.Dial("writer")
		test(t, g)
	})
}

func (g *feedGroup) write(method string, req *feedItem) {
	g.t.Helper()
	if err := g.conn.Invoke(g.t.Context(), method, req, new(feedItem)); err != nil {
		g.t.Fatalf("%s: %v", method, err)
	}
}

func (g *feedGroup) append(key string, count int32) {
	g.t.Helper()
	g.write(feedAppend, &feedItem{Name: key, Number: count})
}

func (g *feedGroup) set(key string, value int32) {
	g.t.Helper()
	g.write(feedSet, &feedItem{Name: key, Number: value})
}

// keepAppending appends events from several goroutines. stop returns the number of the last one.
func (g *feedGroup) keepAppending(key string, writers int, pause time.Duration) (stop func() int32) {
	var stopped atomic.Bool
	var appended atomic.Int32
	var wg sync.WaitGroup
	for range writers {
		wg.Go(func() {
			for !stopped.Load() {
				err := g.conn.Invoke(g.t.Context(), feedAppend, &feedItem{Name: key, Number: 1}, new(feedItem))
				if err != nil {
					g.t.Errorf("Append: %v", err)
					return
				}
				appended.Add(1)
				time.Sleep(pause)
			}
		})
	}
	return func() int32 {
		stopped.Store(true)
		wg.Wait()
		return appended.Load()
	}
}

// A subscriber is the client's end of a stream of test.Feed.
type subscriber struct {
	t      *testing.T
	stream grpc.ClientStream
	cancel context.CancelFunc
	last   int32 // the number of the last message
}

func (g *feedGroup) subscribe(conn grpc.ClientConnInterface, method string, req *feedItem) *subscriber {
	g.t.Helper()
	ctx, cancel := context.WithTimeout(g.t.Context(), 10*time.Minute)
	g.t.Cleanup(cancel)
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, method)
	if err == nil {
		err = stream.SendMsg(req)
	}
	if err == nil {
		err = stream.CloseSend()
	}
	if err != nil {
		g.t.Fatal(err)
	}
	return &subscriber{t: g.t, stream: stream, cancel: cancel, last: req.Number}
}

func (s *subscriber) receive() (*feedItem, error) {
	item := new(feedItem)
	err := s.stream.RecvMsg(item)
	if err == nil {
		s.last = item.Number
	}
	return item, err
}

// want fails the test unless the next message has the given number.
func (s *subscriber) want(number int32) *feedItem {
	s.t.Helper()
	item, err := s.receive()
	if err != nil || item.Number != number {
		s.t.Fatalf("received %d, %v; want %d", item.Number, err, number)
	}
	return item
}

// wantUpTo fails the test unless the next messages are the remaining events up to last.
func (s *subscriber) wantUpTo(last int32) {
	s.t.Helper()
	for s.last < last {
		s.want(s.last + 1)
	}
}

// wantEnd fails the test unless the stream ends now, with the given code and text.
func (s *subscriber) wantEnd(code codes.Code, text string) {
	s.t.Helper()
	if item, err := s.receive(); status.Code(err) != code || !strings.Contains(fmt.Sprint(err), text) {
		s.t.Fatalf("received %d, %v; want %v with %q", item.Number, err, code, text)
	}
}

// forEachLiveRead runs test for the handlers that use Follow and Wait.
func forEachLiveRead(t *testing.T, test func(t *testing.T, method string)) {
	t.Parallel()
	t.Run("Follow", func(t *testing.T) { test(t, feedEvents) })
	t.Run("Wait", func(t *testing.T) { test(t, feedLoop) })
}

func TestLiveReadFollowsATableWithoutLogEntries(t *testing.T) {
	forEachLiveRead(t, func(t *testing.T, method string) {
		withFeeds(t, 3, func(t *testing.T, g *feedGroup) {
			g.append("a", 2)
			s := g.subscribe(g.Dial("reader"), method, &feedItem{Name: "a"})
			s.wantUpTo(2)
			primary := g.Replica(g.Primary())
			ordered := primary.Status().Ordered
			for i := range int32(3) {
				time.Sleep(time.Millisecond)
				g.append("a", 1)
				s.want(3 + i)
			}
			if n := primary.Status().Ordered - ordered; n != 3 {
				t.Errorf("3 writes took %d entries", n)
			}
		})
	})
}

func TestLiveReadReceivesEachEventOnceThroughChangesOfThePrimary(t *testing.T) {
	for name, tt := range map[string]struct {
		change func(*feedGroup)
		opts   []understudytest.Option
	}{
		"failover": {change: func(g *feedGroup) { g.Kill(g.Primary()) }},
		"handover": {change: func(g *feedGroup) {
			if err := g.Replica(g.Primary()).Handover(g.t.Context(), ""); err != nil {
				g.t.Error(err)
			}
		}},
		"partition": {change: func(g *feedGroup) {
			for _, host := range []string{"replica1", "replica2", "reader", "writer"} {
				drop(g.Cluster, "replica0", host)
				drop(g.Cluster, host, "replica0")
			}
		}},
		"rolling restart": {change: func(g *feedGroup) {
			for i := range 3 {
				g.Stop(i)
				g.Start(i)
				g.AwaitInSync(3)
			}
		}},
		"restart from disks": {opts: []understudytest.Option{understudytest.Journals(journal.Sync)},
			change: func(g *feedGroup) {
				g.PowerCut(0, 1, 2)
				for i := range 3 {
					g.Start(i)
				}
			}},
		"passive backups": {opts: []understudytest.Option{feedOptions(replica.WithPassive(replica.Cold))},
			change: func(g *feedGroup) { g.Kill(g.Primary()) }},
	} {
		t.Run(name, func(t *testing.T) {
			withFeeds(t, 3, func(t *testing.T, g *feedGroup) {
				conn := g.Dial("reader")
				follow := g.subscribe(conn, feedEvents, &feedItem{Name: "a"})
				wait := g.subscribe(conn, feedLoop, &feedItem{Name: "a"})
				empty := g.subscribe(conn, feedLatest, &feedItem{Name: "b"})
				empty.want(0)
				stop := g.keepAppending("a", 2, 50*time.Millisecond)
				follow.wantUpTo(5)
				tt.change(g)
				follow.wantUpTo(30)
				last := stop()
				follow.wantUpTo(last)
				wait.wantUpTo(last)
				g.set("b", 7)
				empty.want(7) // the empty message was not repeated
			}, tt.opts...)
		})
	}
}

func TestLiveReadReceivesNoEventThatIsLost(t *testing.T) {
	forEachLiveRead(t, func(t *testing.T, method string) {
		withFeeds(t, 2, func(t *testing.T, g *feedGroup) {
			g.append("a", 1)
			s := g.subscribe(g.Dial("reader"), method, &feedItem{Name: "a"})
			s.want(1)
			doomed := g.Dial("doomed")
			if err := doomed.Invoke(t.Context(), feedSet, &feedItem{Name: "z"}, new(feedItem)); err != nil {
				t.Fatal(err)
			}
			time.Sleep(100 * time.Millisecond)
			drop(g.Cluster, "replica0", "replica1")
			drop(g.Cluster, "doomed", "replica1")
			ctx, cancel := context.WithTimeout(t.Context(), 60*time.Millisecond)
			defer cancel()
			lost := &feedItem{Name: "a", Number: 1, DefaultValue: "lost"}
			if doomed.Invoke(ctx, feedAppend, lost, new(feedItem)) == nil {
				t.Fatal("the write was acknowledged without the backup")
			}
			g.Kill(0)
			g.write(feedAppend, &feedItem{Name: "a", Number: 1, DefaultValue: "kept"})
			if got := s.want(2).DefaultValue; got != "kept" {
				t.Errorf("event 2 is %q", got)
			}
		}, feedOptions(replica.WithMinInSync(1)))
	})
}

func TestLiveReadContinuesAtAnotherShard(t *testing.T) {
	forEachLiveRead(t, func(t *testing.T, method string) {
		withFeeds(t, 0, func(t *testing.T, g *feedGroup) {
			a := g.AddShard("a", 2)
			b := g.AddShard("b", 2)
			g.InitShards()
			a.TakeKeys("busy", "idle")
			conn := g.Dial("reader")
			stock := a.DialStock("stock", []int{1})
			g.append("idle", 1)
			idle := g.subscribe(conn, method, &feedItem{Name: "idle"})
			idle.want(1)
			busy := []*subscriber{g.subscribe(conn, method, &feedItem{Name: "busy"}),
				g.subscribe(stock, method, &feedItem{Name: "busy"})}
			stop := g.keepAppending("busy", 1, 20*time.Millisecond)
			for _, to := range []*understudytest.Cluster{b, a, b} {
				busy[0].wantUpTo(busy[0].last + 3)
				to.TakeKeys("busy", "idle")
			}
			last := stop()
			for _, s := range busy {
				s.wantUpTo(last)
			}
			g.append("idle", 1)
			idle.want(2)
		})
	})
}

func TestKeylessLiveReadFailsWhenSlotsMove(t *testing.T) {
	withFeeds(t, 2, func(t *testing.T, g *feedGroup) {
		g.InitShards()
		b := g.AddShard("b", 1)
		g.set("a", 3)
		s := g.subscribe(g.Dial("reader"), feedKeyless, new(feedItem))
		s.want(3)
		b.TakeKeys("other")
		s.wantEnd(codes.Unavailable, "the scan would skip slots")
	})
}

func TestLiveReadReportsDataLossAfterARestore(t *testing.T) {
	withFeeds(t, 1, func(t *testing.T, g *feedGroup) {
		g.append("a", 1)
		snapshot, err := g.SaveSnapshot()
		if err != nil {
			t.Fatal(err)
		}
		g.append("a", 1)
		s := g.subscribe(g.Dial("reader"), feedEvents, &feedItem{Name: "a"})
		s.wantUpTo(2)
		g.Kill(0)
		if err := g.RestoreSnapshot(0, snapshot)(); err != nil {
			t.Fatal(err)
		}
		g.conn = g.Dial("second writer")
		g.append("a", 5) // reuses number 2
		s.wantEnd(codes.DataLoss, "")
	})
}

func TestLiveReadReportsDataLossAfterAForcedRecovery(t *testing.T) {
	withFeeds(t, 2, func(t *testing.T, g *feedGroup) {
		g.append("a", 1)
		s := g.subscribe(g.Dial("reader"), feedEvents, &feedItem{Name: "a"})
		s.want(1)
		g.append("a", 1)
		s.want(2)
		g.PowerCut(0, 1) // before the journals have event 2
		g.Start(1)
		time.Sleep(15 * time.Second)
		if err := g.ForceRecover(0); err != nil {
			t.Fatal(err)
		}
		g.conn = g.Dial("second writer")
		g.write(feedAppend, &feedItem{Name: "a", Number: 5, DefaultValue: "new"})
		if g.subscribe(g.conn, feedEvents, &feedItem{Name: "a", Number: 1}).want(2).DefaultValue != "new" {
			t.Fatal("event 2 was not lost")
		}
		s.wantEnd(codes.DataLoss, "")
	}, understudytest.Journals(journal.Async), feedOptions(replica.WithMinInSync(1)))
}

type contextStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s contextStream) Context() context.Context { return s.ctx }

// The interceptor sets a context value, which the entry replica cannot forward.
func TestStockClientsLiveReadRunsAtThePrimary(t *testing.T) {
	type key struct{}
	intercept := func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
		return next(srv, contextStream{s, context.WithValue(s.Context(), key{}, true)})
	}
	withFeeds(t, 3, func(t *testing.T, g *feedGroup) {
		g.before = func(ctx context.Context, _, _ *feedItem) error {
			if ctx.Value(key{}) == nil {
				return status.Error(codes.Internal, "the context lacks the interceptor's value")
			}
			return nil
		}
		g.append("a", 1)
		atPrimary := g.subscribe(g.DialStock("first", []int{0}), feedEvents, &feedItem{Name: "a"})
		atBackup := g.subscribe(g.DialStock("second", []int{2}), feedEvents, &feedItem{Name: "a"})
		g.append("a", 1)
		atPrimary.wantUpTo(2)
		atBackup.wantUpTo(2)
		if n := g.Replica(2).Status().LiveReads.Evaluations; n != 0 || g.status().LiveReads.Open != 2 {
			t.Errorf("the backup has made %d evaluations, and the primary has %+v", n, g.status().LiveReads)
		}
		g.Kill(0)
		g.append("a", 1)
		atBackup.want(3)
		atPrimary.wantEnd(codes.Unavailable, "")
		g.subscribe(g.DialStock("first", []int{1}), feedEvents, &feedItem{Name: "a", Number: 2}).want(3)
	}, understudytest.ServerOptions(grpc.ChainStreamInterceptor(intercept)))
}

// If each message waited for the newest entry, a backlog would take a round trip per message.
func TestLiveReadCatchesUpAtABusyPrimary(t *testing.T) {
	forEachLiveRead(t, func(t *testing.T, method string) {
		withFeeds(t, 3, func(t *testing.T, g *feedGroup) {
			const backlog = 2000
			g.append("a", backlog)
			start := time.Now()
			g.append("a", 1)
			roundTrip := time.Since(start)
			conn := g.Dial("reader")
			g.subscribe(conn, feedLatest, &feedItem{Name: "b"}).want(0)
			stop := g.keepAppending("a", 8, roundTrip/7)
			start = time.Now()
			s := g.subscribe(conn, method, &feedItem{Name: "a"})
			s.wantUpTo(backlog + 100)
			if took := time.Since(start); took > 40*roundTrip {
				t.Errorf("the backlog took %v, and a write takes %v", took, roundTrip)
			}
			s.wantUpTo(stop() + backlog + 1)
		})
	})
}

func TestFollowSendsMessagesAroundTheWindowSize(t *testing.T) {
	withFeeds(t, 2, func(t *testing.T, g *feedGroup) {
		s := g.subscribe(g.Dial("reader"), feedEvents, &feedItem{Name: "a"})
		const framing = 11 // the fields' tags and lengths, and gRPC's prefix
		for _, size := range []int{0, wire.MaxInMessage, wire.WindowSize/2 - framing, wire.WindowSize - framing - 1,
			wire.WindowSize - framing, wire.WindowSize - framing + 1, 3 * wire.WindowSize} {
			g.write(feedAppend, &feedItem{Name: "a", Number: 3, DefaultValue: strings.Repeat("x", size)})
			for range 3 {
				if got := len(s.want(s.last + 1).DefaultValue); got != size {
					t.Fatalf("received %d bytes, want %d", got, size)
				}
			}
		}
		g.Kill(g.Primary())
		g.append("a", 1)
		s.want(s.last + 1)
	}, feedOptions(replica.WithMinInSync(1)))
}

func TestFollowEvaluatesOnlyAfterAChangeOfItsRows(t *testing.T) {
	withFeeds(t, 1, func(t *testing.T, g *feedGroup) {
		g.set("a", 1)
		g.append("a", 1)
		s := g.subscribe(g.conn, feedEvents, &feedItem{Name: "a"})
		s.want(1)
		before := g.calls.Load()
		g.append("b", 1)
		g.set("a", 1) // the same value
		time.Sleep(time.Minute)
		if n := g.calls.Load() - before; n != 0 {
			t.Errorf("next ran %d times", n)
		}
	})
}

func TestFollowEndsWhenAPermissionRowChanges(t *testing.T) {
	withFeeds(t, 2, func(t *testing.T, g *feedGroup) {
		g.append("a", 1)
		s := g.subscribe(g.Dial("reader"), feedEvents, &feedItem{Name: "a"})
		s.want(1)
		g.set("a", -1)
		s.wantEnd(codes.PermissionDenied, "revoked")
	})
}

func TestLiveReadTimesOutOrRejectsMisuse(t *testing.T) {
	withFeeds(t, 1, func(t *testing.T, g *feedGroup) {
		g.subscribe(g.conn, feedOrdered, &feedItem{Name: "a"}).wantEnd(codes.FailedPrecondition, "read-only stream")
		start := time.Now()
		g.subscribe(g.conn, feedLoop, &feedItem{Name: "a", OneofIndex: 5}).wantEnd(codes.DeadlineExceeded, "")
		if took := time.Since(start).Truncate(time.Second); took != 5*time.Second {
			t.Errorf("Wait timed out after %v, want 5s", took)
		}
	})
}
