package understudy_test

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

// A streaming handler waits for messages that unary calls add to the state.
func ExampleWait() {
	var messages []string // the service's state
	client, stop := serve(&service{
		ping: func(_ context.Context, req *testpb.PingRequest) { messages = append(messages, req.GetValue()) },
		list: func(stream grpc.ServerStreamingServer[testpb.PingListResponse]) error {
			for next := 0; ; next++ {
				err := understudy.Wait(stream.Context(), understudy.NoTimeout, func() bool {
					return len(messages) > next
				})
				if err != nil {
					return err // the call has ended
				}
				if err := stream.Send(&testpb.PingListResponse{Value: messages[next]}); err != nil {
					return err
				}
			}
		},
	})
	defer stop()

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	stream, err := client.PingList(ctx, new(testpb.PingListRequest))
	must(err)
	for _, line := range []string{"hello", "goodbye"} {
		_, err := client.Ping(ctx, &testpb.PingRequest{Value: line})
		must(err)
		resp, err := stream.Recv()
		fmt.Println(resp.GetValue(), err)
	}
	// Output:
	// hello <nil>
	// goodbye <nil>
}

// The handler receives questions while a second goroutine sends the answers. The two never run
// concurrently, so they share variables without a mutex.
func ExampleGo() {
	client, stop := serve(&service{
		chat: func(stream grpc.BidiStreamingServer[testpb.PingStreamRequest, testpb.PingStreamResponse]) error {
			var questions []string
			closed := false
			wait := understudy.Go(stream.Context(), func(ctx context.Context) {
				for {
					err := understudy.Wait(ctx, understudy.NoTimeout, func() bool {
						return len(questions) > 0 || closed
					})
					if err != nil || len(questions) == 0 {
						return
					}
					answer := &testpb.PingStreamResponse{Value: questions[0] + " Yes."}
					questions = questions[1:]
					if stream.Send(answer) != nil {
						return
					}
				}
			})
			for {
				question, err := stream.Recv()
				if errors.Is(err, io.EOF) {
					closed = true
					wait()
					return nil
				}
				if err != nil {
					return err
				}
				questions = append(questions, question.GetValue())
			}
		},
	})
	defer stop()

	stream, err := client.PingStream(context.Background())
	must(err)
	must(stream.Send(&testpb.PingStreamRequest{Value: "Is it day?"}))
	must(stream.Send(&testpb.PingStreamRequest{Value: "Is it late?"}))
	must(stream.CloseSend())
	for {
		answer, err := stream.Recv()
		if err != nil {
			fmt.Println(err)
			return
		}
		fmt.Println(answer.GetValue())
	}
	// Output:
	// Is it day? Yes.
	// Is it late? Yes.
	// EOF
}

// An upload continues on a replica that joined while the upload was in progress.
func ExampleStreamState() {
	s := &service{upload: func(
		stream grpc.ClientStreamingServer[testpb.PingClientStreamRequest, testpb.PingClientStreamResponse],
	) error {
		received := new(testpb.PingClientStreamResponse)
		understudy.StreamState(stream.Context(), received) // restores the count on a replica that joins
		for {
			_, err := stream.Recv()
			if errors.Is(err, io.EOF) {
				return stream.SendAndClose(received)
			}
			if err != nil {
				return err
			}
			received.Counter++
		}
	}}
	g := group{memory.NewStore(), s.register, pingStreams}
	stopReplica := g.join("first")
	conn := g.dial()
	defer conn.Close()

	stream, err := testpb.NewTestServiceClient(conn).PingClientStream(context.Background())
	must(err)
	must(stream.Send(new(testpb.PingClientStreamRequest)))
	must(stream.Send(new(testpb.PingClientStreamRequest)))
	defer g.join("second")()
	stopReplica()
	must(stream.Send(new(testpb.PingClientStreamRequest)))
	reply, err := stream.CloseAndRecv()
	fmt.Println(reply.GetCounter(), err)
	// Output: 3 <nil>
}

// Each guest holds a seat for as long as its stream is open, and learns how many are taken.
func ExampleStreamID() {
	seats := map[uint64]bool{} // the service's state
	client, stop := serve(&service{
		list: func(stream grpc.ServerStreamingServer[testpb.PingListResponse]) error {
			self := understudy.StreamID(stream.Context())
			seats[self] = true
			defer delete(seats, self)
			if err := stream.Send(&testpb.PingListResponse{Counter: int32(len(seats))}); err != nil {
				return err
			}
			// Block until the call ends.
			return understudy.Wait(stream.Context(), understudy.NoTimeout, func() bool { return false })
		},
	})
	defer stop()

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	for range 2 {
		stream, err := client.PingList(ctx, new(testpb.PingListRequest))
		must(err)
		resp, err := stream.Recv()
		fmt.Println(resp.GetCounter(), err)
	}
	// Output:
	// 1 <nil>
	// 2 <nil>
}

// A read-only countdown runs only on the primary. After a failover, the new primary continues from
// the last number that the client received.
func ExampleLastDelivered() {
	type number = wrapperspb.Int32Value
	liftOff := make(chan struct{}) // read-only handlers may block on channels
	// Equivalent to the code generated for rpc Count(Int32Value) returns (stream Int32Value) with
	// option idempotency_level = NO_SIDE_EFFECTS.
	countdown := testservice.Describe("example.Countdown", testservice.Streaming[any, *number, *number](
		"Count", false, true, func(_ any, stream grpc.ServerStream) error {
			from := new(number)
			if err := stream.RecvMsg(from); err != nil {
				return err
			}
			count := new(number)
			if !understudy.LastDelivered(stream.Context(), count) {
				count.Value = from.Value + 1
			}
			for count.Value > 0 {
				if count.Value == 1 {
					select {
					case <-liftOff:
					case <-stream.Context().Done():
						return stream.Context().Err()
					}
				}
				count.Value--
				if err := stream.SendMsg(count); err != nil {
					return err
				}
			}
			return nil
		}).ReadOnly())
	g := group{memory.NewStore(), func(to grpc.ServiceRegistrar) { to.RegisterService(&countdown, struct{}{}) },
		replica.WithReadOnly("/example.Countdown/Count")}
	stopReplica := g.join("first")
	defer g.join("second")()
	conn := g.dial()
	defer conn.Close()

	stream, err := conn.NewStream(context.Background(), &countdown.Streams[0], "/example.Countdown/Count")
	must(err)
	must(stream.SendMsg(wrapperspb.Int32(3)))
	must(stream.CloseSend())
	for {
		count := new(number)
		if err := stream.RecvMsg(count); err != nil {
			fmt.Println(err)
			return
		}
		fmt.Println(count.Value)
		if count.Value == 1 {
			stopReplica()
			close(liftOff)
		}
	}
	// Output:
	// 3
	// 2
	// 1
	// 0
	// EOF
}
