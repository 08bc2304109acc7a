package transport_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/apipb"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	replicapkg "github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// An event has its text in Name, and its feed in Root.
type event = apipb.Mixin

const (
	feedPost      = "/transport.Feed/Post"
	feedRead      = "/transport.Feed/Read"
	feedPublish   = "/transport.Feed/Publish"
	unservedPost  = "/transport.Unserved/Post"
	orderedEvents = "0123456789"

	// These feeds belong to the first and the second shard.
	nearFeed = "bob"
	farFeed  = "ada"
)

var (
	feeds = understudy.NewTable[*wrapperspb.StringValue]("feeds")

	// The replicas replace the key of Post with the field root.
	feedDesc = testservice.Describe("transport.Feed",
		testservice.Unary("Post", feedService.post).OneWay().Key("name"),
		testservice.Unary("Read", feedService.read).ReadOnly().Key("root"),
		testservice.Unary("Publish", feedService.publish).Key("root"))
	_ = testservice.Describe("transport.Unserved", testservice.Unary("Post", feedService.post).OneWay())
)

type feedService struct{ shards *grpc.ClientConn }

func (feedService) post(ctx context.Context, e *event) (*emptypb.Empty, error) {
	row, _ := feeds.Get(ctx, understudy.Key(e.Root))
	feeds.Put(ctx, understudy.Key(e.Root), wrapperspb.String(row.Value+e.Name))
	return new(emptypb.Empty), nil
}

func (feedService) read(ctx context.Context, e *event) (*wrapperspb.StringValue, error) {
	row, _ := feeds.Get(ctx, understudy.Key(e.Root))
	return row, nil
}

func (s feedService) publish(ctx context.Context, e *event) (*emptypb.Empty, error) {
	return new(emptypb.Empty), postEvents(ctx, s.shards, e.Root, e.Name)
}

// postEvents makes a one-way call for each character of texts.
func postEvents(ctx context.Context, conn *grpc.ClientConn, feed, texts string) error {
	for _, text := range strings.Split(texts, "") {
		if err := conn.Invoke(ctx, feedPost, &event{Name: text, Root: feed}, new(emptypb.Empty)); err != nil {
			return err
		}
	}
	return nil
}

var feedRelease = understudytest.Calling(func(p *understudytest.Process) understudytest.Release {
	s := feedService{p.Dial("feed")}
	return understudytest.Release{
		Register: func(r grpc.ServiceRegistrar) { r.RegisterService(&feedDesc, s) },
		Tables:   []understudy.Declaration{feeds},
		Options:  []replicapkg.Option{replicapkg.WithKey(feedPost, "root")},
	}
})

const (
	nearHost = "replica0"
	farHost  = "far-replica0"
)

// startFeeds starts two shards. By the key in the descriptor, some events would go to each.
func startFeeds(t *testing.T) *understudytest.Cluster {
	near := feedRelease.Start(t, 1, understudytest.Name("feed"))
	near.InitShards()
	near.AddShard("far", 1).TakeKeys(understudy.Key(farFeed), understudy.Key("1"), understudy.Key("4"))
	return near
}

// stall holds back the traffic of the hosts until resume is called.
func stall(c *understudytest.Cluster, hosts ...string) (resume func()) {
	for _, host := range hosts {
		c.Network().Pause(host)
	}
	return func() {
		for _, host := range hosts {
			c.Network().Resume(host)
		}
	}
}

func wantFeed(t *testing.T, conn *grpc.ClientConn, feed, want string) {
	t.Helper()
	got := new(wrapperspb.StringValue)
	if err := conn.Invoke(t.Context(), feedRead, &event{Root: feed}, got); err != nil {
		t.Fatal(err)
	}
	if got.Value != want {
		t.Errorf("the feed %s has the events %q, want %q", feed, got.Value, want)
	}
}

func TestNewClientOrdersOneWayCallsByTheReplacedKey(t *testing.T) {
	for _, feed := range []string{nearFeed, farFeed} {
		synctest.Test(t, func(t *testing.T) {
			shards := startFeeds(t)
			time.AfterFunc(200*time.Millisecond, stall(shards, nearHost, farHost))

			conn := shards.Dial("client")
			if err := errors.Join(postEvents(t.Context(), conn, feed, orderedEvents),
				transport.Flush(t.Context(), conn)); err != nil {
				t.Fatal(err)
			}
			wantFeed(t, conn, feed, orderedEvents)
		})
	}
}

// The new primary has reached no shard when it inherits the first calls, and accepts the others.
func TestOutboxOrdersCallsByTheReplacedKeyAcrossAFailover(t *testing.T) {
	for _, feed := range []string{nearFeed, farFeed} {
		synctest.Test(t, func(t *testing.T) {
			shards := startFeeds(t)
			sender := feedRelease.Start(t, 3, understudytest.Name("sender"), understudytest.Beside(shards))
			conn := sender.Dial("client")
			publish := func(texts string) {
				t.Helper()
				err := conn.Invoke(t.Context(), feedPublish, &event{Name: texts, Root: feed}, new(emptypb.Empty))
				if err != nil {
					t.Errorf("the handler's one-way calls have failed: %v", err)
				}
			}
			publish("a")
			time.Sleep(time.Second)

			resume := stall(shards, nearHost, farHost)
			publish(orderedEvents)
			sender.Kill(sender.Primary())
			publish(orderedEvents)
			time.Sleep(2 * time.Second)
			resume()

			time.Sleep(10 * time.Second)
			wantFeed(t, shards.Dial("reader"), feed, "a"+orderedEvents+orderedEvents)
		})
	}
}

// A call whose slot is unknown may belong to a stalled shard, so the later calls must wait for it.
// A call with an invalid key belongs to none.
func TestOnlyAnUnknownSlotMakesAOneWayCallExclusive(t *testing.T) {
	for _, c := range []struct {
		name, method, feed string
		wantDuringStall    string
	}{
		{name: "unknown slot", method: unservedPost, feed: nearFeed, wantDuringStall: "a"},
		{name: "invalid key", method: feedPost, feed: strings.Repeat("x", 1<<16), wantDuringStall: "ab"},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ctx := t.Context()
				shards := startFeeds(t)
				conn := shards.Dial("client")
				if err := errors.Join(postEvents(ctx, conn, nearFeed, "a"), transport.Flush(ctx, conn)); err != nil {
					t.Fatal(err)
				}

				resume := stall(shards, farHost)
				err := errors.Join(postEvents(ctx, conn, farFeed, "a"),
					conn.Invoke(ctx, c.method, &event{Root: c.feed}, new(emptypb.Empty)),
					postEvents(ctx, conn, nearFeed, "b"))
				if err != nil {
					t.Fatal(err)
				}
				time.Sleep(time.Second)
				wantFeed(t, conn, nearFeed, c.wantDuringStall)

				resume()
				failure, ok := errors.AsType[*transport.FlushError](transport.Flush(ctx, conn))
				if !ok || failure.Failed != 1 {
					t.Errorf("Flush has reported %v, want one failed call", failure)
				}
				wantFeed(t, conn, nearFeed, "ab")
			})
		})
	}
}
