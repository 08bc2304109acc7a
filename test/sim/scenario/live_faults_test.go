package scenario

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/typepb"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// appendBacklog appends more events than the windows between a primary and a stock client hold.
func (g *feedGroup) appendBacklog(key string) (count int32) {
	g.t.Helper()
	count = 24
	g.write(feedAppend, &feedItem{Name: key, Number: count, DefaultValue: strings.Repeat("x", wire.WindowSize/2)})
	return count
}

func TestStalledLiveReadContinuesAtAnotherShard(t *testing.T) {
	for name, move := range map[string]func(a, b *understudytest.Cluster){
		"there and back": func(a, b *understudytest.Cluster) {
			b.TakeKeys("k")
			a.TakeKeys("k")
		},
		"former shard has stopped": func(a, _ *understudytest.Cluster) {
			a.Drain()
			a.Stop(0)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFeeds(t, 0, func(t *testing.T, g *feedGroup) {
				a := g.AddShard("a", 1)
				b := g.AddShard("b", 1)
				g.InitShards()
				a.TakeKeys("k")
				last := g.appendBacklog("k")
				conn := g.Dial("reader")
				all := []*subscriber{g.subscribe(conn, feedEvents, &feedItem{Name: "k"}),
					g.subscribe(conn, feedLoop, &feedItem{Name: "k"}),
					g.subscribe(b.DialStock("stock", []int{0}), feedEvents, &feedItem{Name: "k"})}
				time.Sleep(time.Second)
				move(a, b)
				g.append("k", 1)
				for _, s := range all {
					s.wantUpTo(last + 1)
				}
			})
		})
	}
}

// The RPC of the live read outlasts its session, but the primary can send nothing on it.
func TestLiveReadEndsWithItsSession(t *testing.T) {
	var revoked atomic.Bool
	authenticate := func(ctx context.Context) error {
		if revoked.Load() && len(metadata.ValueFromIncomingContext(ctx, "token")) > 0 {
			return errors.New("revoked")
		}
		return nil
	}
	withFeeds(t, 2, func(t *testing.T, g *feedGroup) {
		g.append("a", 1)
		conn := g.Dial("reader", grpc.WithPerRPCCredentials(feedToken("t")))
		s := g.subscribe(conn, feedEvents, &feedItem{Name: "a"})
		s.want(1)
		revoked.Store(true)
		time.Sleep(70 * time.Second)
		revoked.Store(false)
		g.append("a", 1)
		s.wantEnd(codes.Unknown, "")
		g.wantIdle()
	}, feedOptions(replica.WithSessionAuth(authenticate)))
}

type feedToken string

func (t feedToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"token": string(t)}, nil
}

func (feedToken) RequireTransportSecurity() bool { return false }

func TestLiveReadWaitsWhileItsNewPrimaryLacksBackups(t *testing.T) {
	withFeeds(t, 3, func(t *testing.T, g *feedGroup) {
		g.append("a", 1)
		all := []*subscriber{g.subscribe(g.Dial("reader"), feedEvents, &feedItem{Name: "a"}),
			g.subscribe(g.DialStock("stock", []int{2}), feedEvents, &feedItem{Name: "a"})}
		for _, s := range all {
			s.want(1)
		}
		g.Kill(0)
		time.Sleep(10 * time.Second)
		g.Start(0)
		g.AwaitInSync(3)
		g.append("a", 1)
		for _, s := range all {
			s.want(2)
		}
	}, feedOptions(replica.WithMinInSync(3)))
}

// The new primary has less memory, so some subscribers must wait until others have left.
func TestResumedLiveReadsWaitForTheirShare(t *testing.T) {
	limitBackups := func(host string) []replica.Option {
		if host == "replica0" {
			return []replica.Option{replica.WithMemoryLimit(64 << 20)}
		}
		return []replica.Option{replica.WithMemoryLimit(16 << 20)}
	}
	withFeeds(t, 3, func(t *testing.T, g *feedGroup) {
		g.append("a", 1)
		conn := g.Dial("reader", grpc.WithPerRPCCredentials(feedToken(strings.Repeat("t", 100_000))))
		var subscribers sync.WaitGroup
		for range 100 {
			s := g.subscribe(conn, feedEvents, &feedItem{Name: "a"})
			s.want(1)
			subscribers.Go(func() {
				defer s.cancel()
				if _, err := s.receive(); err != nil {
					t.Error(err)
				}
			})
		}
		g.Kill(0)
		time.Sleep(time.Second)
		g.append("a", 1)
		subscribers.Wait()
		if g.status().Rejections.Share == 0 {
			t.Error("all subscribers fit the share")
		}
	}, understudytest.EachReplica(limitBackups))
}

// The new primary answers pings, but never has memory for all subscribers.
func TestRejectedLiveReadDoesNotStayStale(t *testing.T) {
	limitBackups := func(host string) []replica.Option {
		if host == "replica0" {
			return []replica.Option{replica.WithMemoryLimit(64 << 20)}
		}
		return []replica.Option{replica.WithMemoryLimit(16 << 20)}
	}
	withFeeds(t, 3, func(t *testing.T, g *feedGroup) {
		g.append("a", 1)
		conn := g.Dial("reader", grpc.WithPerRPCCredentials(feedToken(strings.Repeat("t", 100_000))))
		results := map[*subscriber]chan error{}
		for range 100 {
			s := g.subscribe(conn, feedEvents, &feedItem{Name: "a"})
			s.want(1)
			result := make(chan error, 1)
			results[s] = result
			go func() {
				_, err := s.receive()
				result <- err
			}()
		}
		g.Kill(0)
		g.append("a", 1)
		time.Sleep(500 * time.Millisecond)

		var rejected []*subscriber
		for s, result := range results {
			if len(result) == 0 {
				rejected = append(rejected, s)
			}
		}
		if len(rejected) == 0 {
			t.Fatal("all subscribers fit the share")
		}
		for _, s := range rejected[1:] { // their retries would make the test slow
			s.cancel()
		}

		select {
		case err := <-results[rejected[0]]:
			wantStatus(t, err, codes.Unavailable)
			wantErrorText(t, err, "memory share exceeded")
		case <-time.After(42 * time.Second):
			t.Error("the subscriber has received neither the event nor an error")
		}
	}, understudytest.EachReplica(limitBackups))
}

// The batches wait for the replication of the write that has caused them.
func TestBatchesLeaveRoomForTheirCallersWrites(t *testing.T) {
	withFeeds(t, 2, func(t *testing.T, g *feedGroup) {
		g.append("a", 1)
		for range 150 {
			g.subscribe(g.conn, feedEvents, &feedItem{Name: "a"}).want(1)
		}
		drop(g.Cluster, "replica1", "replica0")
		written := make(chan error)
		write := func(req *feedItem) { written <- g.conn.Invoke(t.Context(), feedAppend, req, new(feedItem)) }
		go write(&feedItem{Name: "a", Number: 100, DefaultValue: strings.Repeat("x", 1000)})
		time.Sleep(50 * time.Millisecond)
		go write(&feedItem{Name: "b", Number: 1, DefaultValue: strings.Repeat("x", 100<<10)})
		time.Sleep(50 * time.Millisecond)
		healLink(g.Cluster, "replica0", "replica1")
		mustSucceed(t, errors.Join(<-written, <-written))
		if n := g.Replica(0).Status().Rejections.Share; n > 0 {
			t.Errorf("the primary has rejected %d calls", n)
		}
	}, feedOptions(replica.WithMemoryLimit(16<<20)))
}

func TestLastMessageCountsTowardItsCallersShare(t *testing.T) {
	withFeeds(t, 3, func(t *testing.T, g *feedGroup) {
		const size = 1_000_000
		g.write(feedAppend, &feedItem{Name: "large", Number: 1, DefaultValue: strings.Repeat("x", size)})
		s := g.subscribe(g.Dial("reader"), feedEvents, &feedItem{Name: "large"})
		time.Sleep(time.Second)
		if held := g.status().Memory.Streams; held < size {
			t.Errorf("a stalled subscriber is charged %d bytes", held)
		}
		s.want(1)
		time.Sleep(time.Second)
		if held := g.status().Memory.Streams; held < size {
			t.Errorf("an idle subscriber is charged %d bytes", held)
		}
		s.cancel()
		g.wantIdle()

		// A client can choose the message from which it resumes. This one expands forty times.
		options := slices.Repeat([]*typepb.Option{{}}, 20_000)
		g.write(feedAppend, &feedItem{Name: "sparse", Number: 1, Options: options})
		s = g.subscribe(g.conn, feedEvents, &feedItem{Name: "sparse"})
		s.want(1)
		g.Kill(g.Primary())
		time.Sleep(5 * time.Second)
		if held := g.status().Memory.Streams; held < size {
			t.Errorf("a resumed subscriber is charged %d bytes", held)
		}
		s.cancel()
		g.wantIdle()
	})
}

func TestLiveReadOutlastsWritesDuringAnEvaluation(t *testing.T) {
	withFeeds(t, 1, func(t *testing.T, g *feedGroup) {
		replaceLargeRows := func(value int32) {
			for i := range 8 {
				g.write(feedSet, &feedItem{Name: fmt.Sprint(i), Number: value, DefaultValue: strings.Repeat("x", 1e6)})
			}
		}
		replaceLargeRows(1)
		g.append("a", 2)
		evaluating := make(chan struct{})
		replaced := make(chan struct{})
		g.before = func(_ context.Context, _, last *feedItem) error {
			if last.GetNumber() == 1 && g.calls.Load() == 2 {
				close(evaluating)
				<-replaced
			}
			return nil
		}
		s := g.subscribe(g.Dial("reader"), feedEvents, &feedItem{Name: "a"})
		<-evaluating
		replaceLargeRows(2)
		close(replaced)
		s.wantUpTo(2)
	}, feedOptions(replica.WithMemoryLimit(16<<20)))
}

func TestCallersTakeTurnsInEvaluations(t *testing.T) {
	withFeeds(t, 1, func(t *testing.T, g *feedGroup) {
		const cost = 2 * time.Millisecond
		g.before = func(context.Context, *feedItem, *feedItem) error {
			time.Sleep(cost)
			return nil
		}
		greedy := g.Dial("greedy")
		for range min(50*runtime.GOMAXPROCS(0), wire.MaxStreams) {
			g.subscribe(greedy, feedEvents, &feedItem{Name: "a"})
		}
		s := g.subscribe(g.Dial("reader"), feedEvents, &feedItem{Name: "b"})
		time.Sleep(time.Second)
		g.append("a", 1)
		g.append("b", 1)
		start := time.Now()
		s.want(1)
		if took := time.Since(start); took > 15*cost {
			t.Errorf("the event took %v", took)
		}
		time.Sleep(time.Second) // until the evaluations have ended
	})
}

// If Follow did not notice, it would compare each message with itself, and never send it.
func TestFollowFailsIfNextModifiesLast(t *testing.T) {
	withFeeds(t, 1, func(t *testing.T, g *feedGroup) {
		g.before = func(_ context.Context, _, last *feedItem) error {
			if last != nil {
				last.Number++
			}
			return nil
		}
		g.append("a", 3)
		g.subscribe(g.conn, feedEvents, &feedItem{Name: "a"}).wantEnd(codes.FailedPrecondition, "has modified")
	})
}

// undecodableStream sends messages whose name is not valid UTF-8.
type undecodableStream struct{ grpc.ServerStream }

func (s undecodableStream) SendMsg(v any) error {
	const nameField = 4
	invalid := protowire.AppendString(protowire.AppendTag(nil, nameField, protowire.BytesType), "\xff")
	v.(*feedItem).ProtoReflect().SetUnknown(invalid)
	return s.ServerStream.SendMsg(v)
}

func TestLiveReadDoesNotStartOverFromAnInvalidPosition(t *testing.T) {
	intercept := func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
		return next(srv, undecodableStream{s})
	}
	withFeeds(t, 3, func(t *testing.T, g *feedGroup) {
		g.append("a", 1)
		var all []*subscriber
		for range 50 { // the handler races with the end of the call
			s := g.subscribe(g.conn, feedEvents, &feedItem{Name: "a"})
			mustSucceed(t, s.stream.RecvMsg(new(emptypb.Empty)))
			all = append(all, s)
		}
		g.Kill(g.Primary())
		for _, s := range all {
			wantStatus(t, s.stream.RecvMsg(new(emptypb.Empty)), codes.Internal)
		}
	}, understudytest.ServerOptions(grpc.ChainStreamInterceptor(intercept)))
}

// filteringStream drops the event with the number 1.
type filteringStream struct{ grpc.ServerStream }

func (s filteringStream) SendMsg(v any) error {
	if v.(*feedItem).Number == 1 {
		return nil
	}
	return s.ServerStream.SendMsg(v)
}

func TestLiveReadResumesAlthoughAnInterceptorHasDroppedAllItsMessages(t *testing.T) {
	intercept := func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
		return next(srv, filteringStream{s})
	}
	withFeeds(t, 3, func(t *testing.T, g *feedGroup) {
		g.append("a", 1)
		s := g.subscribe(g.Dial("reader"), feedEvents, &feedItem{Name: "a"})
		time.Sleep(time.Second)
		g.Kill(0)
		g.append("a", 2)
		s.want(2)
		s.want(3)
	}, understudytest.ServerOptions(grpc.ChainStreamInterceptor(intercept)))
}

// The restored group answers each attempt with Moved, because no operator adopts its slots.
func TestSubscriberOfASuspendedSlotDoesNotLeak(t *testing.T) {
	liveHeap := func() int {
		var stats runtime.MemStats
		runtime.GC()
		runtime.GC() // empties the pools
		runtime.ReadMemStats(&stats)
		return int(stats.HeapAlloc)
	}
	runFeeds(t, 1, func(t *testing.T, g *feedGroup) {
		g.InitShards()
		snapshot, err := g.SaveSnapshot()
		mustSucceed(t, err)
		g.Kill(0)
		mustSucceed(t, g.RestoreSnapshot(0, snapshot)())
		s := g.subscribe(g.Dial("reader"), feedEvents, &feedItem{Name: "a"})
		stalled := g.subscribe(g.Dial("stalled"), feedEvents, &feedItem{Name: "a"})
		ended := make(chan error)
		go func() { ended <- s.stream.RecvMsg(new(feedItem)) }()
		time.Sleep(5 * time.Second)
		before := liveHeap()
		time.Sleep(2 * time.Minute)
		if grown := liveHeap() - before; grown > 1<<20 {
			t.Errorf("the heap has grown by %d bytes", grown)
		}
		s.cancel()
		wantStatus(t, <-ended, codes.Canceled)
		stalled.cancel()
		wantStatus(t, stalled.stream.RecvMsg(new(feedItem)), codes.Canceled)
	})
}
