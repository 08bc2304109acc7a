package scenario

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func (g *feedGroup) status() replica.Status { return g.Replica(g.Primary()).Status() }

// wantIdle fails the test unless the primary soon has no live reads, and no memory for streams.
func (g *feedGroup) wantIdle() {
	g.t.Helper()
	time.Sleep(time.Second)
	if st := g.status(); st.LiveReads.Open != 0 || st.LiveReads.Queued != 0 || st.Memory.Streams != 0 {
		g.t.Errorf("the primary has %+v, and %d bytes for streams", st.LiveReads, st.Memory.Streams)
	}
}

func TestStalledSubscriberHoldsNoRowsAndIsNotEvaluated(t *testing.T) {
	withFeeds(t, 2, func(t *testing.T, g *feedGroup) {
		large := &feedItem{Name: "a", Number: 10, DefaultValue: strings.Repeat("x", wire.WindowSize/8)}
		g.write(feedAppend, large)
		stalled := g.subscribe(g.Dial("stalled"), feedEvents, &feedItem{Name: "a"})
		time.Sleep(time.Second)
		before := g.status()
		for range 20 {
			g.write(feedAppend, large)
		}
		after := g.status()
		if after.LiveReads != before.LiveReads || after.Memory.Streams != before.Memory.Streams ||
			after.Memory.Streams > 2*len(large.DefaultValue) {
			t.Errorf("the writes changed %+v with %d bytes to %+v with %d bytes", before.LiveReads,
				before.Memory.Streams, after.LiveReads, after.Memory.Streams)
		}
		g.subscribe(g.Dial("reader"), feedEvents, &feedItem{Name: "a"}).wantUpTo(210)
		stalled.wantUpTo(210)
	})
}

// A pin would be charged for each row that the writes replace.
func TestWaitingLiveReadHoldsNoSnapshot(t *testing.T) {
	forEachLiveRead(t, func(t *testing.T, method string) {
		withFeeds(t, 1, func(t *testing.T, g *feedGroup) {
			g.append("b", 500)
			g.subscribe(g.conn, method, &feedItem{Name: "a"})
			time.Sleep(time.Second)
			before := g.status()
			g.append("b", 500)
			if after := g.status(); after.Memory.Streams != before.Memory.Streams || after.LiveReads.Open != 1 {
				t.Errorf("%+v held %d bytes, and then %d", after.LiveReads, before.Memory.Streams, after.Memory.Streams)
			}
		})
	})
}

func TestBatchOfFollowCountsTowardItsCallersShare(t *testing.T) {
	withFeeds(t, 2, func(t *testing.T, g *feedGroup) {
		const events, size = 50, 1000
		g.append("a", 1)
		s := g.subscribe(g.Dial("reader"), feedEvents, &feedItem{Name: "a"})
		s.want(1)
		before := g.status().Memory.Streams
		drop(g.Cluster, "replica1", "replica0") // so that the batch is held
		written := make(chan error)
		go func() {
			req := &feedItem{Name: "a", Number: events, DefaultValue: strings.Repeat("x", size)}
			written <- g.conn.Invoke(t.Context(), feedAppend, req, new(feedItem))
		}()
		time.Sleep(100 * time.Millisecond)
		if held := g.Replica(0).Status().Memory.Streams - before; held < events*size {
			t.Errorf("the batch was charged %d bytes", held)
		}
		healLink(g.Cluster, "replica0", "replica1")
		mustSucceed(t, <-written)
		s.wantUpTo(1 + events)
		s.cancel()
		g.wantIdle()
	})
}

func TestSubscribersRestartAtOnceWithoutDelayingWrites(t *testing.T) {
	withFeeds(t, 3, func(t *testing.T, g *feedGroup) {
		const subscribers, conns, cost = 1000, 4, 2 * time.Millisecond
		var running, most atomic.Int32
		g.before = func(context.Context, *feedItem, *feedItem) error {
			n := running.Add(1)
			defer running.Add(-1)
			for old := most.Load(); n > old && !most.CompareAndSwap(old, n); {
				old = most.Load()
			}
			time.Sleep(cost)
			return nil
		}
		g.append("a", 1)
		var all []*subscriber
		for i := range conns {
			conn := g.Dial(fmt.Sprint("reader", i))
			for range subscribers / conns {
				all = append(all, g.subscribe(conn, feedEvents, &feedItem{Name: "a"}))
			}
		}
		for _, s := range all {
			s.want(1)
		}
		g.Kill(g.Primary())
		g.append("a", 1)
		for g.status().LiveReads.Queued < subscribers/2 {
			time.Sleep(cost)
		}
		start := time.Now()
		g.append("a", 1)
		if took := time.Since(start); took > 5*cost {
			t.Errorf("a write took %v", took)
		}
		for _, s := range all {
			s.wantUpTo(3)
			s.cancel()
		}
		if limit := max(runtime.GOMAXPROCS(0)/2, 1); int(most.Load()) > limit {
			t.Errorf("%d evaluations ran at once, want at most %d", most.Load(), limit)
		}
		g.wantIdle()
	})
}

func TestBlockedEvaluationsDoNotStopOtherLiveReads(t *testing.T) {
	withFeeds(t, 1, func(t *testing.T, g *feedGroup) {
		g.before = func(ctx context.Context, req, _ *feedItem) error {
			if req.Name == "blocked" {
				<-ctx.Done()
			}
			return nil
		}
		var all []*subscriber
		for range runtime.GOMAXPROCS(0) + 1 {
			all = append(all, g.subscribe(g.conn, feedEvents, &feedItem{Name: "blocked"}))
		}
		time.Sleep(10 * time.Millisecond)
		all[len(all)-1].cancel() // probably while it is queued
		g.append("a", 1)
		s := g.subscribe(g.conn, feedEvents, &feedItem{Name: "a"})
		s.want(1)
		for _, s := range append(all, s) {
			s.cancel()
		}
		g.wantIdle()
	})
}

func TestFailureInNextEndsOnlyItsStream(t *testing.T) {
	for name, tt := range map[string]struct {
		fail      func(ctx context.Context) error
		delivered int32 // the results before the failure, if they are sent
		code      codes.Code
		text      string
	}{
		"error": {func(context.Context) error { return status.Error(codes.OutOfRange, "gone") },
			2, codes.OutOfRange, "gone"},
		"panic": {func(context.Context) error { panic("in next") }, 0, codes.Internal, "panicked"},
		"Goexit": {func(context.Context) error {
			runtime.Goexit()
			return nil
		}, 0, codes.Internal, "Goexit"},
		"other key": {func(ctx context.Context) error {
			feedValues.Get(ctx, "b")
			return nil
		}, 0, codes.FailedPrecondition, "not covered"},
		"nested Wait": {func(ctx context.Context) error { return understudy.Wait(ctx, 0, func() bool { return true }) },
			2, codes.FailedPrecondition, "concurrent calls"},
	} {
		t.Run(name, func(t *testing.T) {
			withFeeds(t, 1, func(t *testing.T, g *feedGroup) {
				g.before = func(ctx context.Context, req, last *feedItem) error {
					if req.Packed && last.GetNumber() == 2 {
						return tt.fail(ctx)
					}
					return nil
				}
				g.append("a", 3)
				s := g.subscribe(g.conn, feedEvents, &feedItem{Name: "a", Packed: true})
				s.wantUpTo(tt.delivered)
				s.wantEnd(tt.code, tt.text)
				g.wantIdle()
				g.subscribe(g.conn, feedEvents, &feedItem{Name: "a"}).wantUpTo(3)
			})
		})
	}
}

func TestCanceledLiveReadsLeaveNothingBehind(t *testing.T) {
	forEachLiveRead(t, func(t *testing.T, method string) {
		withFeeds(t, 2, func(t *testing.T, g *feedGroup) {
			g.write(feedAppend, &feedItem{Name: "full", Number: 8, DefaultValue: strings.Repeat("x", wire.WindowSize)})
			var all []*subscriber
			for _, conn := range []*grpc.ClientConn{g.Dial("reader"), g.DialStock("stock", []int{1})} {
				all = append(all, g.subscribe(conn, method, &feedItem{Name: "empty"}),
					g.subscribe(conn, method, &feedItem{Name: "full"}))
			}
			time.Sleep(time.Second)
			for _, s := range all {
				s.cancel()
			}
			g.wantIdle()
			if st := g.Replica(1).Status(); st.Memory.Streams != 0 || st.LiveReads.Evaluations != 0 {
				t.Errorf("the backup has %+v, and %d bytes for streams", st.LiveReads, st.Memory.Streams)
			}
		})
	})
}

func TestStockStreamsEndWhenTheirCredentialsExpire(t *testing.T) {
	var revoked atomic.Bool
	authenticate := func(ctx context.Context) error {
		if revoked.Load() && len(metadata.ValueFromIncomingContext(ctx, "token")) > 0 {
			return errors.New("revoked")
		}
		return nil
	}
	// Like many real ones, this interceptor hides the token from what follows it.
	hide := func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
		md, _ := metadata.FromIncomingContext(s.Context())
		delete(md, "token")
		return next(srv, contextStream{s, metadata.NewIncomingContext(s.Context(), md)})
	}
	addToken := func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string,
		next grpc.Streamer, opts ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		return next(metadata.AppendToOutgoingContext(ctx, "token", "t"), desc, conn, method, opts...)
	}
	withFeeds(t, 2, func(t *testing.T, g *feedGroup) {
		g.write(feedAppend, &feedItem{Name: "full", Number: 8, DefaultValue: strings.Repeat("x", wire.WindowSize)})
		conn := g.DialStock("stock", []int{1}, grpc.WithStreamInterceptor(addToken))
		s := g.subscribe(conn, feedEvents, &feedItem{Name: "a"})
		g.subscribe(conn, feedEvents, &feedItem{Name: "full"}) // stalls
		time.Sleep(100 * time.Second)
		g.append("a", 1)
		s.want(1)
		revoked.Store(true)
		time.Sleep(30 * time.Second)
		g.append("a", 1)
		s.wantEnd(codes.Unavailable, "credentials are no longer valid")
		g.wantIdle()
	}, feedOptions(replica.WithSessionAuth(authenticate)),
		understudytest.ServerOptions(grpc.ChainStreamInterceptor(hide)))
}

func TestStalledSubscriberDoesNotDelayAStop(t *testing.T) {
	for name, tt := range map[string]struct {
		isStock bool
		stopped int
	}{
		"stock client of a backup":    {true, 1},
		"stock client of the primary": {true, 0},
		"library client":              {false, 0},
	} {
		t.Run(name, func(t *testing.T) {
			withFeeds(t, 3, func(t *testing.T, g *feedGroup) {
				g.write(feedAppend,
					&feedItem{Name: "full", Number: 8, DefaultValue: strings.Repeat("x", wire.WindowSize)})
				conn := g.conn
				if tt.isStock {
					conn = g.DialStock("stock", []int{tt.stopped})
				}
				g.subscribe(conn, feedEvents, &feedItem{Name: "full"})
				time.Sleep(time.Second)
				start := time.Now()
				mustSucceed(t, g.Replica(tt.stopped).Stop(t.Context()))
				if took := time.Since(start); took > 3*time.Second {
					t.Errorf("Stop took %v", took)
				}
			})
		})
	}
}

func TestFollowRunsInAUnitTest(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := &feedGroup{t: t}
		u := understudytest.NewUnit(t, func(r grpc.ServiceRegistrar) {
			r.RegisterService(&feedDesc, g)
		}, understudytest.Tables(feedItems, feedCounts, feedValues),
			understudytest.ReplicaOptions(replica.WithKey(feedEvents, "name")))
		ctx := u.Context()
		conn := u.Dial("client")
		events := g.subscribe(conn, feedEvents, &feedItem{Name: "a"})
		loop := g.subscribe(conn, feedLoop, &feedItem{Name: "a"})
		latest := g.subscribe(conn, feedLatest, &feedItem{Name: "a"})
		latest.want(0)
		for n := range int32(3) {
			mustSucceed(t, conn.Invoke(ctx, feedAppend, &feedItem{Name: "a", Number: 2}, new(feedItem)))
			events.wantUpTo(2*n + 2)
			loop.wantUpTo(2*n + 2)
			mustSucceed(t, conn.Invoke(ctx, feedSet, &feedItem{Name: "a", Number: n}, new(feedItem)))
			if n > 0 {
				latest.want(n)
			}
		}
		feedValues.Put(ctx, "a", &feedItem{Number: -1})
		events.wantEnd(codes.PermissionDenied, "revoked")
		g.subscribe(conn, feedEvents, new(feedItem)).wantEnd(codes.InvalidArgument, "key")

		direct := &recordingStream{ctx: ctx}
		err := g.serveLatest(&feedItem{Name: "a"}, direct)
		if !errors.Is(err, understudy.ErrTimeout) || len(direct.sent) != 1 {
			t.Errorf("called directly, Follow sent %v and returned %v", direct.sent, err)
		}
	})
}

type recordingStream struct {
	grpc.ServerStream
	ctx  context.Context
	sent []*feedItem
}

func (s *recordingStream) Context() context.Context { return s.ctx }

func (s *recordingStream) Send(item *feedItem) error {
	s.sent = append(s.sent, item)
	return nil
}
