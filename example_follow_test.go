package understudy_test

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/testutil/newspb"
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
