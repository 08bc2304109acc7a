package understudy_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/testutil/newspb"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

// articles keeps the newest three articles of each channel.
var articles = understudy.NewTopic[*newspb.Article]("articles", "number", 3)

// A subscriber receives each event once and in order, although the primary stops.
func ExampleTopic_Follow() {
	n := serveNews(everyArticle, "first", "second")
	defer n.stop()

	stream := n.subscribe(0)
	n.publish("rain")
	printArticle(stream.Recv())
	n.stopPrimary()
	n.publish("sun")
	printArticle(stream.Recv())
	// Output:
	// 1 "rain"
	// 2 "sun"
}

func everyArticle(req *newspb.SubscribeRequest, s newspb.News_SubscribeServer) error {
	return articles.Follow(s, understudy.Key(req.Channel), req.After)
}

// A subscriber receives the result of a query, and again whenever that changes.
func ExampleFollow() {
	n := serveNews(func(req *newspb.SubscribeRequest, s newspb.News_SubscribeServer) error {
		return understudy.Follow(s, func(ctx context.Context, _ *newspb.Article) (*newspb.Article, error) {
			key := understudy.Key(req.Channel)
			return articles.Next(ctx, key, max(articles.Last(ctx, key), 1)-1)
		})
	}, "alone")
	defer n.stop()

	n.publish("rain", "wind")
	stream := n.subscribe(0)
	printArticle(stream.Recv())
	n.publish("sun")
	printArticle(stream.Recv())
	// Output:
	// 2 "wind"
	// 3 "sun"
}

// A subscriber starts now. The first message holds only its position, so that a failover cannot
// move that.
func ExampleTopic_Last() {
	n := serveNews(func(req *newspb.SubscribeRequest, s newspb.News_SubscribeServer) error {
		key := understudy.Key(req.Channel)
		return understudy.Follow(s, func(ctx context.Context, last *newspb.Article) (*newspb.Article, error) {
			if last == nil {
				return &newspb.Article{Number: articles.Last(ctx, key)}, nil
			}
			return articles.At(ctx, key, last.Number+1)
		})
	}, "alone")
	defer n.stop()

	n.publish("rain", "wind")
	stream := n.subscribe(0)
	printArticle(stream.Recv())
	n.publish("sun")
	printArticle(stream.Recv())
	// Output:
	// 2 ""
	// 3 "sun"
}

// A subscriber that has missed events learns where it can continue.
func ExampleTopic() {
	n := serveNews(everyArticle, "alone")
	defer n.stop()
	n.publish("rain", "wind", "sun", "fog", "snow")

	_, err := n.subscribe(1).Recv()
	fmt.Println(status.Code(err))
	fmt.Println(strings.TrimPrefix(status.Convert(err).Message(), "understudy: "))
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Reason == "EVENTS_EXPIRED" {
			first, err := strconv.ParseUint(info.Metadata["first"], 10, 64)
			must(err)
			printArticle(n.subscribe(first - 1).Recv())
		}
	}
	// Output:
	// OutOfRange
	// events after position 1 have expired; the kept range is 3 to 5; resume at position 2
	// 3 "sun"
}

// A caller reads a topic in pages. The last number of a page is the position for the next.
func ExampleTopic_Next() {
	const pageSize = 2

	n := serveNews(func(req *newspb.SubscribeRequest, s newspb.News_SubscribeServer) error {
		page, err := readPage(s.Context(), req.Channel, req.After, pageSize)
		for i := 0; err == nil && i < len(page); i++ {
			err = s.Send(page[i])
		}
		return err
	}, "alone")
	defer n.stop()
	n.publish("rain", "wind", "sun")

	firstPage := n.subscribe(0)
	printArticle(firstPage.Recv())
	last, err := firstPage.Recv()
	printArticle(last, err)
	_, err = firstPage.Recv()
	fmt.Println(err)

	printArticle(n.subscribe(last.Number).Recv())
	// Output:
	// 1 "rain"
	// 2 "wind"
	// EOF
	// 3 "sun"
}

func readPage(ctx context.Context, channel string, after uint64, size int) ([]*newspb.Article, error) {
	var page []*newspb.Article
	for len(page) < size {
		article, err := articles.Next(ctx, understudy.Key(channel), after)
		if err != nil || article == nil {
			return page, err
		}
		page = append(page, article)
		after = article.Number // numbers can jump, so do not add 1
	}
	return page, nil
}

// A deleted key frees its space. Its positions stay invalid, even if the key is used again.
func ExampleTopic_Delete() {
	n := serveNews(everyArticle, "alone")
	defer n.stop()

	n.publish("rain", "wind")
	n.publish(closeChannel) // Publish calls articles.Delete
	n.publish("sun")

	_, err := n.subscribe(2).Recv()
	fmt.Println(strings.TrimPrefix(status.Convert(err).Message(), "understudy: "))
	printArticle(n.subscribe(0).Recv())
	// Output:
	// position 2 was lost or deleted; the kept range is 4 to 4; resume at position 3
	// 4 "sun"
}

// closeChannel is the title that makes Publish delete the channel.
const closeChannel = "close"

// news implements the service with a subscription that each example supplies.
type news struct {
	newspb.UnimplementedNewsServer
	subscribe func(*newspb.SubscribeRequest, newspb.News_SubscribeServer) error
}

func (news) Publish(ctx context.Context, a *newspb.Article) (*newspb.Article, error) {
	if a.Title == closeChannel {
		articles.Delete(ctx, understudy.Key(a.Channel))
		return a, nil
	}
	articles.Append(ctx, understudy.Key(a.Channel), a) // sets a.Number
	return a, nil
}

func (n news) Subscribe(req *newspb.SubscribeRequest, s newspb.News_SubscribeServer) error {
	return n.subscribe(req, s)
}

// newsGroup is a group that serves news, and a client of it.
type newsGroup struct {
	conn     *grpc.ClientConn
	replicas []func() // each stops a replica; the first is the primary
}

func serveNews(
	subscribe func(*newspb.SubscribeRequest, newspb.News_SubscribeServer) error, replicas ...string,
) *newsGroup {
	g := group{etcd: memory.NewStore(),
		register: func(s grpc.ServiceRegistrar) { newspb.RegisterNewsServer(s, news{subscribe: subscribe}) }}
	n := new(newsGroup)
	for _, name := range replicas {
		n.replicas = append(n.replicas, g.joinWith(name, replica.Tables(articles)))
	}
	n.conn = g.dial()
	return n
}

func (n *newsGroup) publish(titles ...string) {
	for _, title := range titles {
		a := &newspb.Article{Channel: "weather", Title: title}
		_, err := newspb.NewNewsClient(n.conn).Publish(context.Background(), a)
		must(err)
	}
}

func (n *newsGroup) subscribe(after uint64) newspb.News_SubscribeClient {
	req := &newspb.SubscribeRequest{Channel: "weather", After: after}
	stream, err := newspb.NewNewsClient(n.conn).Subscribe(context.Background(), req)
	must(err)
	return stream
}

func (n *newsGroup) stopPrimary() {
	n.replicas[0]()
	n.replicas = n.replicas[1:]
}

func (n *newsGroup) stop() {
	must(n.conn.Close())
	for len(n.replicas) > 0 {
		n.stopPrimary()
	}
}

func printArticle(a *newspb.Article, err error) {
	must(err)
	fmt.Printf("%d %q\n", a.Number, a.Title)
}

// A call waits until another has written the row that it needs.
func ExampleRetryOnChange() {
	call, stop := serveTable(func(ctx context.Context, request string) error {
		verb, name, _ := strings.Cut(request, " ")
		key := understudy.Key(name)
		if verb == "visit" {
			visits.Put(ctx, key, wrapperspb.Int64(1))
			return nil
		}
		count, _ := visits.Get(ctx, key)
		if count.Value == 0 {
			return understudy.RetryOnChange(status.Error(codes.NotFound, "no visitor"), 20*time.Second)
		}
		visits.Delete(ctx, key)
		return nil
	})
	defer stop()

	var wg sync.WaitGroup
	wg.Go(func() { fmt.Println("await:", call("await ada")) })
	must(call("visit ada"))
	wg.Wait()
	// Output: await: <nil>
}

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
