package scenario

import (
	"context"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

const (
	shareLimit = 16 << 20

	shareHold, shareRead, shareFollow = "/test.Share/Hold", "/test.Share/Read", "/test.Share/Follow"
	sharePut, shareScan               = "/test.Share/Put", "/test.Share/Scan"
	shareCollect                      = "/test.Share/Collect"
)

// shareRequest has its key in Name. Edition is padding, and any Oneofs make Hold block.
type shareRequest = rowScript

type shareService struct{ released chan struct{} }

var shareDesc = testservice.Describe("test.Share",
	testservice.Unary("Hold", shareService.hold),
	testservice.Unary("Put", shareService.put),
	testservice.Streaming[shareService, *shareRequest, *script]("Collect", true, true, shareService.collect),
	testservice.Streaming[shareService, *shareRequest, *script]("Scan", true, true, shareService.readSlowly).ReadOnly(),
	testservice.Streaming[shareService, *shareRequest, *script]("Read", false, true, shareService.flood).ReadOnly(),
	testservice.Streaming[shareService, *shareRequest, *script]("Follow", false, true, shareService.flood))

func (s shareService) hold(ctx context.Context, in *shareRequest) (*script, error) {
	if len(in.GetOneofs()) == 0 {
		return new(script), nil
	}
	defer runtime.KeepAlive(in)
	_, err := understudy.SideEffect(ctx, "hold", func(context.Context) ([]byte, error) {
		<-s.released
		return nil, nil
	})
	return new(script), err
}

// flood sends until the stream fails.
func (shareService) flood(stream grpc.ServerStream) error {
	request := new(shareRequest)
	defer runtime.KeepAlive(request)
	err := stream.RecvMsg(request)
	for message := wrapperspb.String(strings.Repeat(" ", 8<<10)); err == nil; {
		err = stream.SendMsg(message)
	}
	return err
}

// shareGroup is a group with the smallest memory limit, and a principal that floods it.
type shareGroup struct {
	*understudytest.Cluster
	t        *testing.T
	burst    burstService
	noisy    context.Context
	calls    sync.WaitGroup
	rejected atomic.Int64
	log      logRecorder
}

// smallWindow keeps a client from buffering megabytes of a stream that it does not read.
var smallWindow = grpc.WithStaticStreamWindowSize(64 << 10)

func asUser(ctx context.Context, user string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "user", user)
}

func withShares(t *testing.T, test func(*shareGroup)) {
	synctest.Test(t, func(t *testing.T) {
		s := shareService{make(chan struct{})}
		verified := func(ctx context.Context) string {
			return strings.Join(metadata.ValueFromIncomingContext(ctx, "user"), "")
		}
		declared := func(ctx context.Context) string {
			md, _ := metadata.FromOutgoingContext(ctx)
			return strings.Join(md["user"], "")
		}
		ctx, cancel := context.WithCancel(t.Context())
		g := &shareGroup{t: t, burst: newBurstService(), noisy: asUser(ctx, "noisy")}
		g.Cluster = understudytest.New(t, 2, func(r grpc.ServiceRegistrar) {
			r.RegisterService(&shareDesc, s)
			r.RegisterService(&burstDesc, g.burst)
		}, understudytest.Tables(rowTable), understudytest.ClientOptions(transport.WithPrincipal(declared)),
			g.log.option(), understudytest.ReplicaOptions(replica.WithStockClients(),
				replica.WithPrincipal(verified), replica.WithMemoryLimit(shareLimit),
				replica.WithKey(shareHold, "name"), replica.WithKey(shareFollow, "name"),
				replica.WithKey(shareCollect, "key"), replica.WithKey(burstStart, "name"),
				replica.WithKey(burstOrdered, "name")))
		test(g)
		cancel()
		close(s.released)
		g.calls.Wait()
		time.Sleep(5 * time.Second)
		for i := range 2 { // a backup keeps rejected requests until the session's next one
			if m := g.Replica(i).Status().Memory; m.Parked+m.Streams != 0 || i == g.Primary() && m.Waiting != 0 {
				t.Errorf("after all calls have ended, replica %d holds %+v", i, m)
			}
		}
	})
}

// hold starts a call that blocks.
func (g *shareGroup) hold(ctx context.Context, conn *grpc.ClientConn, key string, padding string) {
	g.calls.Go(func() {
		request := &shareRequest{Name: key, Edition: padding, Oneofs: []string{""}}
		if status.Code(conn.Invoke(ctx, shareHold, request, new(script))) == codes.ResourceExhausted {
			g.rejected.Add(1)
		}
	})
}

// open starts a stream and reads only its first message.
func (g *shareGroup) open(ctx context.Context, conn *grpc.ClientConn, method, key string) (grpc.ClientStream, error) {
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, method)
	if err != nil {
		return nil, err
	}
	_ = stream.SendMsg(&shareRequest{Name: key}) // RecvMsg returns the status
	_ = stream.CloseSend()
	return stream, stream.RecvMsg(new(script))
}

// check verifies that the flood was limited, and that another principal is served promptly.
func (g *shareGroup) check() {
	g.t.Helper()
	time.Sleep(time.Second)
	if g.rejected.Load() == 0 {
		time.Sleep(2500 * time.Millisecond) // the library's client first waits for another call to complete
	}
	var top replica.UserStatus
	for i := range 2 {
		s := g.Replica(i).Status()
		if s.Memory.Used() > shareLimit {
			g.t.Errorf("replica %d exceeds its limit: %+v", i, s.Memory)
		}
		if len(s.HeaviestUsers) > 0 && s.HeaviestUsers[0].Bytes > top.Bytes {
			top = s.HeaviestUsers[0]
		}
	}
	if g.rejected.Load() == 0 || top.Name != "noisy" || top.Bytes < shareLimit/4 {
		g.t.Errorf("%d calls were rejected, and the heaviest user is %+v; want some, and noisy", g.rejected.Load(), top)
	}
	conns := map[string]*grpc.ClientConn{"library": g.Dial("ada"), "stock": g.DialStock("ada", []int{1})}
	for kind, conn := range conns {
		ctx, cancel := context.WithTimeout(asUser(g.t.Context(), "ada"), 100*time.Millisecond)
		if err := conn.Invoke(ctx, shareHold, &shareRequest{Name: "ada"}, new(script)); err != nil {
			g.t.Errorf("ada's %s client: %v", kind, err)
		}
		cancel()
	}
}

func liveHeap() int {
	runtime.GC()
	runtime.GC() // empties the pools
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int(m.HeapAlloc)
}

// The test is not parallel, because it measures the heap, of both replicas and the client.
func TestMemoryLimitCoversStockClients(t *testing.T) {
	large := strings.Repeat("x", 256<<10)
	stream := func(method string) func(*shareGroup, *grpc.ClientConn, int) {
		return func(g *shareGroup, conn *grpc.ClientConn, i int) {
			if _, err := g.open(g.noisy, conn, method, fmt.Sprint(i)); status.Code(err) == codes.ResourceExhausted {
				g.rejected.Add(1)
			}
		}
	}
	for name, start := range map[string]func(*shareGroup, *grpc.ClientConn, int){
		"requests": func(g *shareGroup, conn *grpc.ClientConn, _ int) { g.hold(g.noisy, conn, "k", large) },
		"metadata": func(g *shareGroup, conn *grpc.ClientConn, _ int) {
			g.hold(metadata.AppendToOutgoingContext(g.noisy, "padding", large), conn, "k", "")
		},
		"unread read-only streams": stream(shareRead),
		"unread ordered streams":   stream(shareFollow),
	} {
		t.Run(name, func(t *testing.T) {
			withShares(t, func(g *shareGroup) {
				conn := g.DialStock("noisy", []int{1}, smallWindow)
				before := liveHeap()
				for i := range 120 {
					start(g, conn, i)
					time.Sleep(5 * time.Millisecond) // keeps the simulated network from buffering all calls
				}
				g.check()
				g.checkHeap(before)
			})
		})
	}
}

func TestPrincipalGainsNothingFromManySessions(t *testing.T) {
	t.Parallel()
	for name, key := range map[string]func(int) string{
		"one key":   func(int) string { return "hot" },
		"many keys": func(i int) string { return fmt.Sprint("k", i) },
		"deep keys": func(i int) string { return fmt.Sprint("k", i, strings.Repeat("/a", 63)) },
	} {
		t.Run(name, func(t *testing.T) {
			withShares(t, func(g *shareGroup) {
				for host := range 12 {
					conn := g.Dial(fmt.Sprint("noisy", host))
					for i := range 25 {
						g.hold(g.noisy, conn, key(host*25+i), strings.Repeat("x", 32<<10))
					}
					time.Sleep(time.Millisecond)
				}
				g.check()
			})
		})
	}
}

func TestStreamsOfTheLargestPrincipalAreAborted(t *testing.T) {
	t.Parallel()
	withShares(t, func(g *shareGroup) {
		fill := func(user string) (streams []grpc.ClientStream) {
			ctx := metadata.NewOutgoingContext(g.noisy, metadata.Pairs("user", user))
			conn := g.DialStock(user, []int{1}, smallWindow)
			for {
				stream, err := g.open(ctx, conn, shareRead, "k")
				if err != nil {
					return streams
				}
				streams = append(streams, stream)
				time.Sleep(10 * time.Millisecond)
			}
		}
		largest := fill("noisy")
		second := fill("second")
		time.Sleep(time.Second)
		end := func(stream grpc.ClientStream) (err error) {
			for i := 0; err == nil && i < 100; i++ {
				err = stream.RecvMsg(new(script))
			}
			return err
		}
		if err := end(largest[0]); status.Code(err) != codes.ResourceExhausted {
			g.t.Errorf("the stream that was blocked longest got %v, want ResourceExhausted", err)
		}
		for _, stream := range []grpc.ClientStream{largest[len(largest)-1], second[0], second[len(second)-1]} {
			if err := end(stream); err != nil {
				g.t.Errorf("another stream was aborted: %v", err)
			}
		}
	})
}

func TestAnonymousCallersCanUseTheWholeCapacity(t *testing.T) {
	t.Parallel()
	withShares(t, func(g *shareGroup) {
		ctx := metadata.NewOutgoingContext(g.noisy, nil)
		for host := range 4 {
			conn := g.DialStock(fmt.Sprint("anonymous", host), []int{1})
			for range 60 {
				g.hold(metadata.AppendToOutgoingContext(ctx, "padding", strings.Repeat("x", 100<<10)), conn, "k", "")
			}
		}
		time.Sleep(100 * time.Millisecond)
		if m := g.Replica(1).Status().Memory; m.Waiting < shareLimit/3*2 {
			g.t.Errorf("the calls hold %+v, want two thirds of the limit", m)
		}
	})
}

func TestUnreadReadOnlyStreamOutlastsTheLease(t *testing.T) {
	t.Parallel()
	withShares(t, func(g *shareGroup) {
		writer := g.Dial("writer")
		for kind, conn := range map[string]*grpc.ClientConn{
			"library": g.Dial("ada", smallWindow), "stock": g.DialStock("ada", []int{1}, smallWindow),
		} {
			_ = writer.Invoke(g.noisy, shareHold, &shareRequest{Name: "k"}, new(script)) // not stable yet
			stream, err := g.open(g.noisy, conn, shareRead, "k")
			time.Sleep(3 * time.Second)
			for i := 0; err == nil && i < 100; i++ {
				err = stream.RecvMsg(new(script))
			}
			if err != nil {
				t.Errorf("%s client: %v", kind, err)
			}
		}
	})
}

// A user can only get back within its share by reading, so its streams must be able to resume.
func TestStreamsResumeAboveTheShare(t *testing.T) {
	t.Parallel()
	withShares(t, func(g *shareGroup) {
		ctx, cancel := context.WithTimeout(metadata.NewOutgoingContext(g.noisy, nil), time.Minute)
		defer cancel()
		conn := g.Dial("anonymous")
		first, _ := g.open(ctx, conn, shareFollow, "first")
		for i := range 47 { // fills the share
			_, _ = g.open(ctx, conn, shareFollow, fmt.Sprint(i))
		}
		for i, other := 0, g.Dial("other"); i < 10; i++ { // reduces it
			_, _ = g.open(ctx, other, shareFollow, fmt.Sprint(i))
		}
		if _, err := g.open(ctx, conn, shareFollow, "k"); err == nil {
			t.Fatalf("the streams hold %+v, want more than the share", g.Replica(0).Status().Memory)
		}
		err := g.Replica(0).Handover(ctx, "")
		time.Sleep(time.Second)
		for i := 0; err == nil && i < 30; i++ {
			err = first.RecvMsg(new(script))
		}
		if err != nil {
			t.Errorf("after the handover: %v", err)
		}
	})
}

func TestLargeStockRequestAtThePrimary(t *testing.T) {
	t.Parallel()
	withShares(t, func(g *shareGroup) {
		request := &shareRequest{Name: "k", Edition: strings.Repeat("x", 4000<<10)}
		if err := g.DialStock("ada", []int{0}).Invoke(g.noisy, shareHold, request, new(script)); err != nil {
			t.Error(err)
		}
	})
}

func TestBurstOfUnreadStreamsIsAbortedAtOnce(t *testing.T) {
	t.Parallel()
	withShares(t, func(g *shareGroup) {
		conn := g.DialStock("noisy", []int{1}, smallWindow)
		time.Sleep(time.Second)
		for range 200 {
			g.calls.Go(func() { _, _ = g.open(g.noisy, conn, shareRead, "k") })
		}
		peak := 0
		for range 50 {
			time.Sleep(5 * time.Millisecond)
			peak = max(peak, g.Replica(0).Status().Memory.Used(), g.Replica(1).Status().Memory.Used())
		}
		if peak > shareLimit/8*9 {
			t.Errorf("the streams held %d MiB of %d", peak>>20, shareLimit>>20)
		}
	})
}

// slowCodec delays each send of a message of flood on the client port.
type slowCodec struct {
	encoding.CodecV2
	delay time.Duration
}

func (c slowCodec) Marshal(v any) (mem.BufferSlice, error) {
	data, err := c.CodecV2.Marshal(v)
	if data.Len() >= 8<<10 {
		time.Sleep(c.delay)
	}
	return data, err
}

// countAbortedSlowStreams makes n stock streams send at the same time, with a delay in each send.
// It returns how many the replica aborts before their client has read a message.
func countAbortedSlowStreams(t *testing.T, n int, delay time.Duration) int {
	var aborted atomic.Int64
	synctest.Test(t, func(t *testing.T) {
		slow := slowCodec{encoding.GetCodecV2("proto"), delay}
		c := understudytest.New(t, 2, func(r grpc.ServiceRegistrar) {
			r.RegisterService(&shareDesc, shareService{})
		}, understudytest.Tables(rowTable), understudytest.ServerOptions(grpc.ForceServerCodecV2(slow)),
			understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous),
				replica.WithMemoryLimit(shareLimit), replica.WithKey(shareFollow, "name"),
				replica.WithKey(shareCollect, "key")))
		conn := c.DialStock("ada", []int{1})
		var clients sync.WaitGroup
		for range n {
			clients.Go(func() {
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, shareRead)
				if err != nil {
					t.Error(err)
					return
				}
				time.Sleep(time.Second)                      // all streams are admitted before any sends
				_ = stream.SendMsg(&shareRequest{Name: "k"}) // RecvMsg returns the status
				err = stream.RecvMsg(new(script))
				if status.Code(err) == codes.ResourceExhausted {
					aborted.Add(1)
				} else if err != nil {
					t.Error(err)
				}
			})
		}
		clients.Wait()
		time.Sleep(2 * delay) // the last sends return
	})
	return int(aborted.Load())
}

// An aborted stream holds its memory until its send returns. Each of these streams holds 288 KiB,
// so about 32 fit the share.
func TestStockStreamsWithinTheShareOutlastAbortedOnes(t *testing.T) {
	t.Parallel()
	if n := countAbortedSlowStreams(t, 50, 3*time.Second); n == 0 || n > 25 {
		t.Errorf("%d of 50 streams were aborted, want some and at most half", n)
	}
}

// The sends of a broadcast overlap, although every client is reading.
func TestOverlappingSendsAreNotChargedAsUnread(t *testing.T) {
	t.Parallel()
	if n := countAbortedSlowStreams(t, 100, time.Millisecond); n != 0 {
		t.Errorf("%d of 100 streams were aborted, want none", n)
	}
}

func TestStockStreamsInsideInterceptorsAreCharged(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var inside atomic.Int64
		block := func(_ any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, _ grpc.StreamHandler) error {
			inside.Add(1)
			return stream.RecvMsg(new(shareRequest))
		}
		c := understudytest.New(t, 1, func(r grpc.ServiceRegistrar) {
			r.RegisterService(&shareDesc, shareService{})
		}, understudytest.Tables(rowTable), understudytest.ServerOptions(grpc.ChainStreamInterceptor(block)),
			understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous),
				replica.WithMemoryLimit(shareLimit), replica.WithKey(shareFollow, "name"),
				replica.WithKey(shareCollect, "key")))
		ctx, cancel := context.WithCancel(t.Context())
		ctx = metadata.AppendToOutgoingContext(ctx, "padding", strings.Repeat("x", 256<<10))
		conn := c.DialStock("noisy", []int{0})
		for range 80 {
			// The read waits for its request before the interceptors, which the primary runs.
			for _, method := range []string{shareRead, shareFollow} {
				_, _ = conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, method)
			}
		}
		time.Sleep(time.Second)
		if n := inside.Load(); n == 0 || n > shareLimit/(256<<10) {
			t.Errorf("%d streams of 256 KiB are inside the interceptor", n)
		}
		cancel()
		time.Sleep(time.Second)
		if m := c.Replica(0).Status().Memory; m.Waiting != 0 {
			t.Errorf("after all streams have ended, the replica holds %+v", m)
		}
	})
}
