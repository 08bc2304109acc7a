package replica_test

import (
	"errors"
	"io"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// echo is a read-only method that echoes each message. It deliberately reads EOF twice.
func (*recorder) echo(stream grpc.ServerStream) error {
	for ends := 0; ends < 2; {
		line, err := testservice.Receive(stream)
		switch {
		case errors.Is(err, io.EOF):
			ends++
		case err != nil:
			return err
		default:
			if err := testservice.Send(stream, line); err != nil {
				return err
			}
		}
	}
	return nil
}

// A client can stream more than one flow-control window to a read-only method.
func TestReadOnlyMethodsReceiveStreams(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		conn := newReflected(t, 3, registerChat).Dial("client")
		for _, lines := range []int{0, 1, 3 * many} {
			stream, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true, ServerStreams: true},
				echoMethod)
			if err != nil {
				t.Fatal(err)
			}
			sent := make(chan error, 1)
			go func() {
				var err error
				for i := 0; err == nil && i < lines; i++ {
					err = testservice.Send(stream, strconv.Itoa(i)+strings.Repeat(" ", 1000))
				}
				sent <- errors.Join(err, stream.CloseSend())
			}()
			for i := range lines {
				if got, err := testservice.Receive(stream); err != nil || strings.TrimSpace(got) != strconv.Itoa(i) {
					t.Fatalf("message %d of %d: %.20q, %v", i, lines, got, err)
				}
			}
			if _, err := testservice.Receive(stream); !errors.Is(err, io.EOF) {
				t.Errorf("after %d messages: got %v, want EOF", lines, err)
			}
			if err := <-sent; err != nil {
				t.Error(err)
			}
		}
	})
}

// Messages on a read-only stream must never enter the log. Otherwise a blocking read-only handler
// could stall the group, and a client could inject messages into another call past its
// interceptors.
func TestReadOnlyStreamMessagesAreNeverOrdered(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t)
		victim := s.openCall(talk, "")
		victim.sendNext(typeMessage, "seen")
		if got, err := victim.recv(); got != "seen" || err != nil {
			t.Fatal(got, err)
		}
		s.wrote = append(s.wrote, "seen")
		ordered := s.c.Replica(0).Status().Ordered
		for _, method := range []string{echoMethod, watch} {
			for part := range pb.StreamMessageType_name {
				for _, call := range []uint64{0, victim.seqNum} {
					c := s.startRPC(method, s.header(0))
					s.seqNum++
					c.sendInput(s.seqNum, wire.Input{Type: pb.StreamMessageType(part), Stream: orderstate.SeqNum(call),
						Number: victim.number + 1}, "sleep")
					time.Sleep(100 * time.Millisecond)
					if now := s.c.Replica(0).Status().Ordered; now != ordered {
						t.Fatalf("%s: message %v of call %d entered the log", method, pb.StreamMessageType(part), call)
					}
					c.cancel()
				}
			}
		}
		s.checkServing()
	})
}

// ticks sends an increasing number every second, and resumes after the last one delivered.
func (*recorder) ticks(stream grpc.ServerStream) error {
	last := new(wrapperspb.Int64Value)
	next := int64(0)
	if understudy.LastDelivered(stream.Context(), last) {
		next = last.Value + 1
	}
	for ; ; next++ {
		if err := stream.SendMsg(wrapperspb.Int64(next)); err != nil {
			return err
		}
		select {
		case <-stream.Context().Done():
			return stream.Context().Err()
		case <-time.After(time.Second):
		}
	}
}

func TestReadOnlyBidiStreamResumesAfterFailover(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerChat)
		stream, err := c.Dial("client").NewStream(t.Context(),
			&grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, "/test.Chat/Ticks")
		if err != nil {
			t.Fatal(err)
		}
		for want := range int64(6) {
			got := new(wrapperspb.Int64Value)
			if err := stream.RecvMsg(got); err != nil || got.Value != want {
				t.Fatalf("want message %d, got %d, %v", want, got.Value, err)
			}
			if want == 2 {
				c.Kill(c.Primary())
			}
		}
	})
}
