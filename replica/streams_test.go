package replica_test

import (
	"context"
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// chatting is three replicas, and a streaming call of a good client.
func startChat(t *testing.T, method string, opts ...understudytest.Option) (
	stream grpc.ClientStream, finished *atomic.Int32,
) {
	t.Helper()
	return startChatIn(t, understudytest.New(t, 3, registerChat,
		append([]understudytest.Option{understudytest.Logger(verbose)}, opts...)...), method)
}

func startChatIn(t *testing.T, c *understudytest.Cluster, method string) (
	stream grpc.ClientStream, finished *atomic.Int32,
) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	t.Cleanup(cancel)
	desc := &grpc.StreamDesc{ClientStreams: method != list, ServerStreams: method != count}
	finished = new(atomic.Int32)
	stream, err := c.Dial("client").NewStream(ctx, desc, method,
		grpc.OnFinish(func(error) { finished.Add(1) }))
	if err != nil {
		t.Fatal(err)
	}
	return stream, finished
}

// wrapped is a stream as an interceptor makes one. It notes what is begun on it when the
// interceptor has returned.
type wrapped struct {
	grpc.ServerStream
	over *atomic.Bool
	late *atomic.Int32
}

func (w wrapped) SendMsg(m any) error {
	if w.over.Load() {
		w.late.Add(1)
	}
	return w.ServerStream.SendMsg(m)
}

func (w wrapped) RecvMsg(m any) error {
	if w.over.Load() {
		w.late.Add(1)
	}
	return w.ServerStream.RecvMsg(m)
}

// wraps is an interceptor that wraps streams, and how often they were used too late.
func wrapStreams() (understudytest.Option, *atomic.Int32) {
	late := new(atomic.Int32)
	return understudytest.ServerOptions(grpc.ChainStreamInterceptor(
		func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
			w := wrapped{ss, new(atomic.Bool), late}
			defer w.over.Store(true)
			return handler(srv, w)
		})), late
}

// TestCallersTakeMoreThanAWindow: of one answer, while an interceptor wraps the stream.
func TestWrappedStreamDeliversMoreThanOneWindow(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		wraps, _ := wrapStreams()
		stream, _ := startChat(t, talk, wraps)
		err := testservice.Send(stream, "many")
		for i := 0; err == nil && i <= many; i++ {
			if _, err = testservice.Receive(stream); err != nil {
				t.Errorf("after %d messages: %v", i, err)
			}
		}
	})
}

// TestInterceptorsStreamsRestWhenTheyReturn: a call ends with the answer to its last message; then
// nobody uses the interceptors' streams any more.
func TestWrappedStreamIsUnusedAfterInterceptorReturns(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		wraps, late := wrapStreams()
		stream, _ := startChat(t, talk, wraps)
		if err := testservice.Send(stream, "send later"); err != nil {
			t.Fatal(err)
		}
		_, err := testservice.Receive(stream)
		wantStatus(t, "the call", err, codes.Unknown, "returned")
		synctest.Wait()
		if n := late.Load(); n > 0 {
			t.Errorf("it was used %d times", n)
		}
	})
}

// TestCallersOfOneReplyNeedNotAskForTheEnd: who calls a method without a server's stream receives
// once, and the call is over.
func TestClientStreamingCallFinishesAfterOneRecv(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		stream, finished := startChat(t, count)
		for range 100 { // gRPC would count them
			if err := testservice.Send(stream, "x"); err != nil {
				t.Fatal(err)
			}
		}
		if err := stream.CloseSend(); err != nil {
			t.Fatal(err)
		}
		if n, err := testservice.Receive(stream); err != nil || n != "100" {
			t.Errorf("it says %q, %v", n, err)
		}
		time.Sleep(time.Millisecond) // fake
		if finished.Load() != 1 {
			t.Error("the call isn't over")
		}
	})
}

// TestMessagesAtTheLimitPass: gRPC's default limit holds for the message, not for what we add.
func TestDefaultSizeLimitExcludesProtocolHeader(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		stream, _ := startChat(t, talk)
		text := strings.Repeat("x", 4<<20-5) // and its field's number and length
		if err := testservice.Send(stream, text); err != nil {
			t.Fatal(err)
		}
		if got, err := testservice.Receive(stream); err != nil || got != text {
			t.Errorf("%d bytes have come back, %v", len(got), err)
		}
		if err := testservice.Send(stream, text+"x"); err != nil {
			t.Fatal(err)
		}
		_, err := testservice.Receive(stream)
		wantStatus(t, "one that is larger", err, codes.ResourceExhausted, "larger than max")
	})
}

// TestEchoOfOurHeaderIsNoAnswer: a service that no replica serves sends back what it gets, with our
// field in it.
func TestEchoedProtocolHeaderIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		echoes := func(_ any, ss grpc.ServerStream) error {
			for {
				m := new(emptypb.Empty) // keeps all as unknown fields
				if err := ss.RecvMsg(m); err == io.EOF {
					return nil
				} else if err != nil {
					return err
				}
				if err := ss.SendMsg(m); err != nil {
					return err
				}
			}
		}
		stream, _ := startChat(t, "/test.Plain/Echo", understudytest.ServerOptions(grpc.UnknownServiceHandler(echoes)))
		start := time.Now()
		_, err := testservice.Receive(stream)
		wantStatus(t, "the call", err, codes.Internal, "without a valid header")
		if took := time.Since(start); took > time.Second {
			t.Errorf("the error took %v", took)
		}
	})
}

// TestOpeningsThatComeTwiceAreOneCall: the RPC that brought it is gone, or isn't, while the call
// has its first turn. The next one carries the call.
func TestDuplicateStreamOpenResumesSameCall(t *testing.T) {
	t.Parallel()
	for _, isGone := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			s := newHostileChatEnv(t)
			first := s.openCall(list, "-3")
			time.Sleep(200 * time.Millisecond) // fake: it has its turn, which takes a second
			if isGone {
				first.cancel()
				time.Sleep(200 * time.Millisecond)
			}
			second := s.startRPC(list, s.header(first.seqNum))
			second.sendInput(first.seqNum, wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, Number: 1}, "-3")
			for i := range 3 {
				if _, err := second.recv(); err != nil {
					t.Fatalf("the first is gone: %v; after %d messages: %v", isGone, i, err)
				}
			}
			second.wantEnd("the call", codes.OK)
			s.checkServing()
		})
	}
}

// TestCallersThatWereAwayAreTold: who is away for more than 3 s loses its streaming calls (S10),
// and hears so when it is back.
func TestStreamIsCanceledAfterLongDisconnect(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerChat, understudytest.Logger(verbose))
		stream, _ := startChatIn(t, c, talk)
		if err := testservice.Send(stream, "here"); err != nil {
			t.Fatal(err)
		}
		if _, err := testservice.Receive(stream); err != nil {
			t.Fatal(err)
		}
		for i := range 3 {
			host := fmt.Sprint("replica", i)
			c.Network().Partition(simnet.Link{From: host, To: "client"})
			c.Network().Partition(simnet.Link{From: "client", To: host})
			c.Network().Reset(host, "client")
		}
		time.Sleep(5 * time.Second) // fake
		for i := range 3 {
			host := fmt.Sprint("replica", i)
			c.Network().Heal(simnet.Link{From: host, To: "client"})
			c.Network().Heal(simnet.Link{From: "client", To: host})
		}
		start := time.Now()
		_, err := testservice.Receive(stream)
		wantStatus(t, "the call", err, codes.Canceled, "the caller has gone")
		if took := time.Since(start); took > 3*time.Second {
			t.Errorf("that took %v", took)
		}
	})
}

// TestCallersThatNeverSendLeaveNothing: a call that is cancelled before its only message is over,
// and a message that comes all the same is refused.
func TestStreamCanceledBeforeFirstSendFinishesOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerChat, understudytest.Logger(verbose))
		var finished atomic.Int32
		ctx, cancel := context.WithCancel(t.Context())
		stream, err := c.Dial("client").NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, list,
			grpc.OnFinish(func(error) { finished.Add(1) }))
		if err != nil {
			t.Fatal(err)
		}
		cancel()
		synctest.Wait()
		if n := finished.Load(); n != 1 {
			t.Errorf("OnFinish was called %d times", n)
		}
		for range 2 {
			wantStatus(t, "a message", testservice.Send(stream, "1"), codes.Canceled)
		}
		if n := finished.Load(); n != 1 {
			t.Errorf("OnFinish was called %d times", n)
		}
	})
}

// TestHandlersWaitForCallsWithoutStreams: a unary call makes the condition true.
func TestUnaryCallWakesWaitingStreamHandler(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerChat, understudytest.Logger(verbose))
		stream, _ := startChatIn(t, c, talk)
		if err := testservice.Send(stream, "wait for a write"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second) // fake
		other := c.Dial("other")
		if err := other.Invoke(t.Context(), write, wrapperspb.String("x"), new(wrapperspb.Int64Value)); err != nil {
			t.Fatal(err)
		}
		if got, err := testservice.Receive(stream); err != nil {
			t.Errorf("it says %q, %v", got, err)
		}
	})
}
