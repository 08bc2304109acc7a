package replica_test

import (
	"context"
	"errors"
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
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// startChat starts three replicas of the chat service and opens a stream. finished counts calls of
// its OnFinish callback.
func startChat(t *testing.T, method string, opts ...understudytest.Option) (
	stream grpc.ClientStream, finished *atomic.Int32,
) {
	t.Helper()
	return startChatIn(t, newReflected(t, 3, registerChat,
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

// wrapped is an interceptor's stream wrapper. It counts uses after the interceptor has returned.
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

// wrapStreams returns an option that wraps every server stream, and the counter of late uses.
func wrapStreams() (understudytest.Option, *atomic.Int32) {
	late := new(atomic.Int32)
	return understudytest.ServerOptions(grpc.ChainStreamInterceptor(
		func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
			w := wrapped{ss, new(atomic.Bool), late}
			defer w.over.Store(true)
			return handler(srv, w)
		})), late
}

func TestWrappedStreamDeliversMoreThanOneWindow(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		wrap, _ := wrapStreams()
		stream, _ := startChat(t, talk, wrap)
		err := testservice.Send(stream, "many")
		for i := 0; err == nil && i <= many; i++ {
			if _, err = testservice.Receive(stream); err != nil {
				t.Errorf("after %d messages: %v", i, err)
			}
		}
	})
}

func TestWrappedStreamIsUnusedAfterInterceptorReturns(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		wrap, late := wrapStreams()
		stream, _ := startChat(t, talk, wrap)
		if err := testservice.Send(stream, "send later"); err != nil {
			t.Fatal(err)
		}
		_, err := testservice.Receive(stream)
		wantStatus(t, "the call", err, codes.Unknown, "returned")
		synctest.Wait()
		if n := late.Load(); n > 0 {
			t.Errorf("stream was used %d times after the interceptor returned", n)
		}
	})
}

// A client-streaming call finishes when its reply is received, without a second Recv for EOF.
func TestClientStreamingCallFinishesAfterOneRecv(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		stream, finished := startChat(t, count)
		for range 100 { // gRPC must not mistake the acknowledgements of these messages for extra replies
			if err := testservice.Send(stream, "x"); err != nil {
				t.Fatal(err)
			}
		}
		if err := stream.CloseSend(); err != nil {
			t.Fatal(err)
		}
		if n, err := testservice.Receive(stream); err != nil || n != "100" {
			t.Errorf("Receive = %q, %v; want 100", n, err)
		}
		time.Sleep(time.Millisecond)
		if finished.Load() != 1 {
			t.Error("OnFinish was not called exactly once")
		}
	})
}

func TestDefaultSizeLimitExcludesProtocolHeader(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		stream, _ := startChat(t, talk)
		text := strings.Repeat("x", 4<<20-5) // the field's tag and length take 5 bytes
		if err := testservice.Send(stream, text); err != nil {
			t.Fatal(err)
		}
		if got, err := testservice.Receive(stream); err != nil || got != text {
			t.Errorf("received %d bytes, %v; want the whole message", len(got), err)
		}
		if err := testservice.Send(stream, text+"x"); err != nil {
			t.Fatal(err)
		}
		_, err := testservice.Receive(stream)
		wantStatus(t, "oversized message", err, codes.ResourceExhausted, "larger than max")
	})
}

// An unreplicated service echoes requests, including the embedded protocol header. The client must
// not mistake that for a reply header.
func TestEchoedProtocolHeaderIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		echoAll := func(_ any, ss grpc.ServerStream) error {
			for {
				m := new(emptypb.Empty) // preserves the whole message as unknown fields
				if err := ss.RecvMsg(m); errors.Is(err, io.EOF) {
					return nil
				} else if err != nil {
					return err
				}
				if err := ss.SendMsg(m); err != nil {
					return err
				}
			}
		}
		stream, _ := startChat(t, "/test.Plain/Echo", understudytest.ServerOptions(grpc.UnknownServiceHandler(echoAll)))
		start := time.Now()
		_, err := testservice.Receive(stream)
		wantStatus(t, "the call", err, codes.Internal, "without a valid header")
		if took := time.Since(start); took > time.Second {
			t.Errorf("call failed after %v, want at most 1s", took)
		}
	})
}

// A second RPC repeats the OPEN message while the handler is running. It takes over the call,
// whether or not the first RPC was canceled.
func TestDuplicateStreamOpenResumesSameCall(t *testing.T) {
	t.Parallel()
	for _, isGone := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			s := newHostileChatEnv(t)
			first := s.openCall(list, "-3")
			time.Sleep(200 * time.Millisecond) // let the handler start; it takes a second
			if isGone {
				first.cancel()
				time.Sleep(200 * time.Millisecond)
			}
			second := s.startRPC(list, s.header(first.seqNum))
			second.sendInput(first.seqNum, wire.Input{Type: typeOpen, Number: 1}, "-3")
			for i := range 3 {
				if _, err := second.recv(); err != nil {
					t.Fatalf("first RPC canceled = %v: after %d messages: %v", isGone, i, err)
				}
			}
			second.wantEnd("the call", codes.OK)
			s.checkServing()
		})
	}
}

// A client that is disconnected for more than 3 s loses its streams, and gets an error on
// reconnect.
func TestStreamIsCanceledAfterLongDisconnect(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerChat, understudytest.Logger(verbose))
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
		time.Sleep(5 * time.Second)
		for i := range 3 {
			host := fmt.Sprint("replica", i)
			c.Network().Heal(simnet.Link{From: host, To: "client"})
			c.Network().Heal(simnet.Link{From: "client", To: host})
		}
		start := time.Now()
		_, err := testservice.Receive(stream)
		wantStatus(t, "the call", err, codes.Canceled, "client canceled the call or disconnected")
		if took := time.Since(start); took > 3*time.Second {
			t.Errorf("call failed %v after the network healed, want at most 3s", took)
		}
	})
}

// A server-streaming call that is canceled before its request is sent finishes, and later sends
// fail.
func TestStreamCanceledBeforeFirstSendFinishesOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerChat, understudytest.Logger(verbose))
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
			t.Errorf("OnFinish was called %d times, want 1", n)
		}
		for range 2 {
			wantStatus(t, "a message", testservice.Send(stream, "1"), codes.Canceled)
		}
		if n := finished.Load(); n != 1 {
			t.Errorf("OnFinish was called %d times, want 1", n)
		}
	})
}

func TestUnaryCallWakesWaitingStreamHandler(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerChat, understudytest.Logger(verbose))
		stream, _ := startChatIn(t, c, talk)
		if err := testservice.Send(stream, "wait for a write"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		other := c.Dial("other")
		if err := other.Invoke(t.Context(), write, wrapperspb.String("x"), new(wrapperspb.Int64Value)); err != nil {
			t.Fatal(err)
		}
		if got, err := testservice.Receive(stream); err != nil {
			t.Errorf("Receive = %q, %v; want a reply", got, err)
		}
	})
}
