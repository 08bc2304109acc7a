package scenario

import (
	"context"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
)

const (
	burstStart                         = "/test.Burst/Start"
	burstOrdered, burstRead, burstLive = "/test.Burst/Ordered", "/test.Burst/Read", "/test.Burst/Live"

	// busyFeed and quietFeed are the keys of a burstService.
	busyFeed, quietFeed = "busy", "quiet"

	// largeFeed is a key for ordered streams. Two of its messages fit the memory, but not three.
	largeFeed = "large"

	// streamMemoryBound is the bound of docs/internals/streams.md.
	streamMemoryBound = shareLimit / 8 * 9
)

// burstService has one stream of each kind. Each sends a greeting, and waits until its feed is
// started. The busy feed then sends large messages without end, and the quiet one a small message.
type burstService struct{ started map[string]chan struct{} }

func newBurstService() burstService {
	return burstService{map[string]chan struct{}{busyFeed: make(chan struct{}), quietFeed: make(chan struct{})}}
}

var burstDesc = testservice.Describe("test.Burst",
	testservice.Unary("Start", burstService.start),
	testservice.Streaming[burstService, *shareRequest, *script]("Ordered", false, true, burstService.ordered),
	testservice.Streaming[burstService, *shareRequest, *script]("Read", false, true, burstService.read).ReadOnly(),
	testservice.Streaming[burstService, *shareRequest, *script]("Live", false, true, burstService.live).ReadOnly())

// burstPayloads each fill a window. They differ, because Follow skips a repeated message.
var burstPayloads = [2]string{strings.Repeat("a", wire.WindowSize), strings.Repeat("b", wire.WindowSize)}

// nextInBurst returns the message of a started feed that follows last, or nil.
func nextInBurst(feed string, last *script) *script {
	switch {
	case feed == quietFeed && last.GetValue() == quietFeed:
		return nil
	case feed == quietFeed:
		return wrapperspb.String(quietFeed)
	case feed == largeFeed:
		return wrapperspb.String(strings.Repeat("c", shareLimit/8*3))
	case last.GetValue() == burstPayloads[0]:
		return wrapperspb.String(burstPayloads[1])
	}
	return wrapperspb.String(burstPayloads[0])
}

func (burstService) start(ctx context.Context, in *shareRequest) (*script, error) {
	rowTable.Put(ctx, understudy.Path(in.GetName()), new(script))
	return new(script), nil
}

func isFeedStarted(ctx context.Context, feed string) bool {
	_, ok := rowTable.Get(ctx, understudy.Path(feed))
	return ok
}

func (burstService) ordered(stream grpc.ServerStream) error {
	ctx := stream.Context()
	return serveBurst(stream, func(feed string) error {
		return understudy.Wait(ctx, 0, func() bool { return isFeedStarted(ctx, feed) })
	})
}

func (s burstService) read(stream grpc.ServerStream) error {
	return serveBurst(stream, func(feed string) error {
		select {
		case <-s.started[feed]:
			return nil
		case <-stream.Context().Done():
			return stream.Context().Err()
		}
	})
}

func serveBurst(stream grpc.ServerStream, awaitStart func(feed string) error) error {
	request := new(shareRequest)
	if err := stream.RecvMsg(request); err != nil {
		return err
	}
	if err := stream.SendMsg(new(script)); err != nil {
		return err
	}

	feed := request.GetName()
	err := awaitStart(feed)
	for m := nextInBurst(feed, nil); m != nil && err == nil; m = nextInBurst(feed, m) {
		err = stream.SendMsg(m)
	}
	return err
}

func (burstService) live(stream grpc.ServerStream) error {
	request := new(shareRequest)
	if err := stream.RecvMsg(request); err != nil {
		return err
	}

	typed := &grpc.GenericServerStream[shareRequest, script]{ServerStream: stream}
	return understudy.Follow(typed, func(ctx context.Context, last *script) (*script, error) {
		if last == nil {
			return new(script), nil
		}
		if !isFeedStarted(ctx, request.GetName()) {
			return nil, nil
		}
		return nextInBurst(request.GetName(), last), nil
	})
}

// subscribe opens n streams of a burstService, and reads their greetings.
func (g *shareGroup) subscribe(
	ctx context.Context, conn *grpc.ClientConn, method, feed string, n int,
) (streams []grpc.ClientStream) {
	g.t.Helper()
	for range n {
		stream, err := g.open(ctx, conn, method, feed)
		mustSucceed(g.t, err)
		streams = append(streams, stream)
	}
	return streams
}

// startFeed starts a feed with a write of the noisy principal.
func (g *shareGroup) startFeed(conn *grpc.ClientConn, feed string) {
	g.t.Helper()
	if err := conn.Invoke(g.noisy, burstStart, &shareRequest{Name: feed}, new(script)); err != nil {
		g.t.Fatalf("the write that starts the %s feed: %v", feed, err)
	}
	close(g.burst.started[feed])
}

// peakMemory returns the most memory that a replica uses in the next 300 ms. It measures only while
// all goroutines are blocked, so that the result does not depend on when they are scheduled.
func (g *shareGroup) peakMemory() (peak int) {
	for range 60 {
		time.Sleep(5 * time.Millisecond)
		synctest.Wait()
		peak = max(peak, g.Replica(0).Status().Memory.Used(), g.Replica(1).Status().Memory.Used())
	}
	return peak
}

// countSurvivors returns how many streams deliver the given number of further messages.
func (g *shareGroup) countSurvivors(streams []grpc.ClientStream, messages int) (n int) {
	g.t.Helper()
	for _, stream := range streams {
		var err error
		for i := 0; i < messages && err == nil; i++ {
			err = stream.RecvMsg(new(script))
		}
		if err == nil {
			n++
		} else if status.Code(err) != codes.ResourceExhausted {
			g.t.Errorf("a stream got %v, want ResourceExhausted", err)
		}
	}
	return n
}

// A burstClient is a kind of client.
type burstClient struct {
	name  string
	entry []int // the replica to which a stock client connects
	burst int   // this many unread streams exceed streamMemoryBound
}

var burstClients = []burstClient{
	{"library", nil, 120}, {"stock at the primary", []int{0}, 40}, {"stock at a backup", []int{1}, 40},
}

func (c burstClient) dial(g *shareGroup, host string) *grpc.ClientConn {
	if c.entry == nil {
		return g.Dial(host)
	}
	return g.DialStock(host, c.entry, smallWindow)
}

// forEachStreamKind runs test for each kind of stream and of client.
func forEachStreamKind(t *testing.T, test func(g *shareGroup, method string, client burstClient)) {
	for kind, method := range map[string]string{"ordered": burstOrdered, "read-only": burstRead, "live": burstLive} {
		for _, client := range burstClients {
			t.Run(kind+"/"+client.name, func(t *testing.T) {
				withShares(t, func(g *shareGroup) { test(g, method, client) })
			})
		}
	}
}

// A gateway has one principal for all its users. Some of them stop reading a busy feed, and newer
// ones follow a quiet one.
func TestBurstOfUnreadStreams(t *testing.T) {
	t.Parallel()
	const pastBuffers = 5 // more messages than the path to a client buffers
	forEachStreamKind(t, func(g *shareGroup, method string, client burstClient) {
		ada, cancel := context.WithCancel(asUser(g.t.Context(), "ada"))
		defer cancel()
		gateway := client.dial(g, "gateway")
		others := g.subscribe(ada, client.dial(g, "ada"), method, busyFeed, 1)
		stalled := g.subscribe(g.noisy, gateway, method, busyFeed, client.burst)
		healthy := g.subscribe(g.noisy, gateway, method, quietFeed, 20)

		g.startFeed(gateway, busyFeed)
		if peak := g.peakMemory(); peak > streamMemoryBound {
			g.t.Errorf("a replica used %d KiB, want at most %d", peak>>10, streamMemoryBound>>10)
		}

		g.startFeed(gateway, quietFeed)
		if n := g.countSurvivors(healthy, 1); n != len(healthy) {
			g.t.Errorf("%d of %d healthy streams survived", n, len(healthy))
		}
		if n := g.countSurvivors(others, pastBuffers); n != len(others) {
			g.t.Error("another user has lost its unread stream")
		}

		// Even with all copies of its messages, a stream holds less than a sixth of the share.
		const minSurvivors = 4
		n := 0
		for i := 0; i < len(stalled) && n < minSurvivors; i++ {
			n += g.countSurvivors(stalled[i:i+1], pastBuffers)
		}
		if n < minSurvivors {
			g.t.Errorf("%d unread streams survived, although more fit the share", n)
		}
	})
}

// The second message waits for the window while the first is both retained and being sent.
func TestConsecutiveLargeMessagesAreDelivered(t *testing.T) {
	t.Parallel()
	withShares(t, func(g *shareGroup) {
		conn := g.Dial("client", grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(shareLimit)))
		streams := g.subscribe(g.noisy, conn, burstOrdered, largeFeed, 1)
		mustSucceed(g.t, conn.Invoke(g.noisy, burstStart, &shareRequest{Name: largeFeed}, new(script)))
		if g.countSurvivors(streams, 4) != 1 {
			g.t.Error("the only stream was aborted, although its client was reading")
		}
	})
}

// blockSmallThenLarge blocks n small streams of one caller, and then a large one, which must be
// ended. It returns how many of the small ones survive.
func (g *shareGroup) blockSmallThenLarge(n int) (survivors int) {
	conn := g.Dial("client", grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(shareLimit)))
	var small []grpc.ClientStream
	for i := range n {
		small = append(small, g.subscribe(g.noisy, conn, burstOrdered, strconv.Itoa(i), 1)...)
	}
	large := g.subscribe(g.noisy, conn, burstOrdered, largeFeed, 1)

	// Start one feed at a time. The messages in transit could otherwise start a round.
	for i := range n {
		mustSucceed(g.t, conn.Invoke(g.noisy, burstStart, &shareRequest{Name: strconv.Itoa(i)}, new(script)))
		time.Sleep(20 * time.Millisecond)
	}
	time.Sleep(time.Second)
	g.log.wantNone(g.t, "ending streams")

	mustSucceed(g.t, conn.Invoke(g.noisy, burstStart, &shareRequest{Name: largeFeed}, new(script)))
	time.Sleep(time.Second)
	if g.countSurvivors(large, 4) != 0 {
		g.t.Error("the large stream survived")
	}
	return g.countSurvivors(small, 5)
}

// fittingSmallStreams is how many blocked streams of a busy feed fit the share of the only caller.
const fittingSmallStreams = 27

// The small streams have been blocked longest, but fit the share. With 12 of them, the second copy
// of the large message exceeds the limit and starts a round. With more, the first copy does.
func TestSmallStreamIsSparedIfALargeOneMustEnd(t *testing.T) {
	t.Parallel()
	for _, streams := range []int{12, fittingSmallStreams} {
		withShares(t, func(g *shareGroup) {
			if n := g.blockSmallThenLarge(streams); n != streams {
				g.t.Errorf("%d of %d small streams survived, want all", n, streams)
			}
		})
	}
}

// The small streams together exceed the caller's share, and the first copy of the large message
// starts a round. That ends the large stream first, so the small ones keep the whole share.
func TestLargestBlockedStreamEndsFirst(t *testing.T) {
	t.Parallel()
	withShares(t, func(g *shareGroup) {
		const streams = 32
		if n := g.blockSmallThenLarge(streams); n != fittingSmallStreams {
			g.t.Errorf("%d of %d small streams survived, want %d", n, streams, fittingSmallStreams)
		}
		rounds := g.log.lines("ending streams", "user=noisy")
		if len(rounds) == 0 || strings.HasSuffix(rounds[0], " count=1\n") {
			g.t.Errorf("the primary has logged %q, want a round that ends several streams", rounds)
		}
	})
}

func TestStreamsLeaveRoomForCalls(t *testing.T) {
	t.Parallel()
	forEachStreamKind(t, func(g *shareGroup, method string, client burstClient) {
		gateway := client.dial(g, "gateway")
		g.startFeed(gateway, busyFeed)
		var err error
		for err == nil {
			_, err = g.open(g.noisy, gateway, method, busyFeed)
			time.Sleep(20 * time.Millisecond) // its send blocks
		}
		if !strings.Contains(err.Error(), "memory share exceeded") {
			g.t.Errorf("the stream that exceeds the share got %v", err)
		}

		request := &shareRequest{Name: "k", Edition: strings.Repeat("x", 256<<10)}
		mustSucceed(g.t, gateway.Invoke(g.noisy, shareHold, request, new(script)))
	})
}
