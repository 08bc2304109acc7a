package scenario

import (
	"context"
	"fmt"
	"runtime"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/newspb"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// openIdle opens n subscriptions, and lets them catch up. The first becomes the evaluator, unless
// the position has one already.
func (g *newsGroup) openIdle(conn *grpc.ClientConn, n int, after uint64) (all []newspb.News_SubscribeClient) {
	g.t.Helper()
	for range n {
		all = append(all, g.open(conn, after))
		time.Sleep(20 * time.Millisecond)
	}
	return all
}

func (g *newsGroup) wantEverywhere(all []newspb.News_SubscribeClient, titles ...string) {
	g.t.Helper()
	for _, s := range all {
		g.wantTitles(s, titles...)
	}
}

func (g *newsGroup) status() replica.Status { return g.Replica(g.Primary()).Status() }

func TestSubscribersOfATopicShareEvaluations(t *testing.T) {
	t.Parallel()
	newsroom{}.run(t, "through a failover", 3, func(g *newsGroup) {
		all := append(g.openIdle(g.Dial("reader"), 10, 0), g.openIdle(g.DialStock("stock", []int{2}), 10, 0)...)
		wantShared := func(title string) {
			time.Sleep(2 * time.Second)
			before := g.status().LiveReads.Evaluations
			g.publish(title)
			g.wantEverywhere(all, title)
			if n := g.status().LiveReads.Evaluations - before; n > 2 { // a new evaluator needs one to listen
				g.t.Errorf("one event took %d evaluations", n)
			}
		}
		wantShared("first")
		wantShared("second")

		g.Kill(0)
		g.publish("third")
		g.wantEverywhere(all, "third")
		wantShared("fourth")
	})

	newsroom{}.run(t, "through a move and a deletion", 1, func(g *newsGroup) {
		g.InitShards()
		all := g.openIdle(g.Dial("reader"), 5, 0)
		g.publish("first")
		g.AddShard("other", 1).TakeKeys("a")
		g.publish("second")
		g.wantEverywhere(all, "first", "second")

		g.publish("")
		for _, s := range all {
			g.wantEnd(s, codes.OutOfRange, "position 2")
		}
	})

	newsroom{}.run(t, "without a lost event", 2, func(g *newsGroup) {
		doomed := g.Dial("doomed")
		all := g.openIdle(g.Dial("reader"), 5, g.publishOn(doomed, "a", "first"))
		drop(g.Cluster, "replica0", "replica1")
		drop(g.Cluster, "doomed", "replica1")
		ctx, cancel := context.WithTimeout(g.t.Context(), 60*time.Millisecond)
		defer cancel()
		lost := &newspb.Article{Channel: "a", Title: "lost"}
		if _, err := newspb.NewNewsClient(doomed).Publish(ctx, lost); err == nil {
			g.t.Fatal("the write was acknowledged without the backup")
		}

		g.Kill(0)
		g.publish("kept")
		g.wantEverywhere(all, "kept")
	}, understudytest.ReplicaOptions(replica.WithMinInSync(1)))
}

// editingStream modifies its messages in place.
type editingStream struct {
	grpc.ServerStream
	edit func(*newspb.Article)
}

func (s editingStream) Send(a *newspb.Article) error { return s.SendMsg(a) }

func (s editingStream) SendMsg(v any) error {
	s.edit(v.(*newspb.Article))
	return s.ServerStream.SendMsg(v)
}

// editingNewsroom wraps the streams of its subscribers.
func editingNewsroom(edit func(*newspb.Article)) newsroom {
	return newsroom{follow: func(req *newspb.SubscribeRequest, s newspb.News_SubscribeServer) error {
		return headlines.Follow(editingStream{s, edit}, understudy.Path(req.Channel), req.After)
	}}
}

func TestSubscribersOfATopicAreIndependent(t *testing.T) {
	t.Parallel()
	exclaim := func(a *newspb.Article) { a.Title += "!" }
	editingNewsroom(exclaim).run(t, "edits by a wrapper and an interceptor", 1, func(g *newsGroup) {
		all := append(g.openIdle(g.Dial("reader"), 3, 0), g.openIdle(g.DialStock("stock", []int{0}), 3, 0)...)
		g.publish("first", "second")
		g.wantEverywhere(all, "first!!", "second!!")
	}, understudytest.ServerOptions(grpc.ChainStreamInterceptor(
		func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			return next(srv, editingStream{s, exclaim})
		})))

	editingNewsroom(func(a *newspb.Article) { a.Number = 0 }).run(t, "edit of the number", 1, func(g *newsGroup) {
		g.publish("first")
		g.wantEnd(g.open(g.Dial("reader"), 0, "first"), codes.FailedPrecondition, "changed an event's number")
	})

	newsroom{follow: func(_ *newspb.SubscribeRequest, s newspb.News_SubscribeServer) error {
		return headlines.Follow(s, "a", 0)
	}}.run(t, "key that the call does not cover", 1, func(g *newsGroup) {
		conn := g.Dial("reader")
		all := g.openIdle(conn, 1, 0)
		other, err := newspb.NewNewsClient(conn).Subscribe(g.t.Context(), &newspb.SubscribeRequest{Channel: "b"})
		mustSucceed(g.t, err)
		time.Sleep(time.Second)
		g.publish("first")
		g.wantEnd(other, codes.FailedPrecondition, "not covered")
		g.wantEverywhere(all, "first")
	})

	newsroom{}.run(t, "evaluators that leave or stall", 1, func(g *newsGroup) {
		leaving := g.Dial("leaving")
		conn := g.Dial("reader")
		g.openIdle(leaving, 2, 0)
		stalled := g.openIdle(conn, 2, 0)
		healthy := g.openIdle(conn, 2, 0)
		mustSucceed(g.t, leaving.Close())

		var titles []string
		for i, size := range []int{1, wire.WindowSize / 2, wire.WindowSize, 2 * wire.WindowSize, 1, 1} {
			titles = append(titles, strings.Repeat(fmt.Sprint(i), size))
			g.publish(titles[i])
			g.wantEverywhere(healthy, titles[i])
		}
		g.wantEverywhere(stalled, titles...)

		mustSucceed(g.t, conn.Close())
		(&feedGroup{Cluster: g.Cluster, t: g.t}).wantIdle()
	})

	const cost = 2 * time.Millisecond
	newsroom{follow: func(req *newspb.SubscribeRequest, s newspb.News_SubscribeServer) error {
		if req.Channel == "a" {
			return headlines.Follow(s, "a", 0)
		}
		return understudy.Follow(s, func(ctx context.Context, last *newspb.Article) (*newspb.Article, error) {
			time.Sleep(cost)
			return headlines.Next(ctx, understudy.Path(req.Channel), last.GetNumber())
		})
	}}.run(t, "evaluator of a greedy caller", 1, func(g *newsGroup) {
		greedy := g.Dial("greedy")
		g.openIdle(greedy, 1, 0)
		all := g.openIdle(g.Dial("reader"), 1, 0)
		for range min(50*runtime.GOMAXPROCS(0), wire.MaxStreams) {
			_, err := newspb.NewNewsClient(greedy).Subscribe(g.t.Context(), &newspb.SubscribeRequest{Channel: "b"})
			mustSucceed(g.t, err)
		}
		time.Sleep(time.Second)

		g.publishOn(greedy, "b", "costly")
		g.publishOn(greedy, "a", "first")
		start := time.Now()
		g.wantEverywhere(all, "first")
		if took := time.Since(start); took > 15*cost {
			g.t.Errorf("the event took %v", took)
		}
		time.Sleep(time.Second) // until the evaluations have ended
	})
}
