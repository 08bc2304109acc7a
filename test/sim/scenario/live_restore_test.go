package scenario

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/internal/testutil/newspb"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// These tests restore a state with unfinished work, whose events must not take the numbers of lost
// ones.

// awaitProvider performs a side effect that takes a second, and returns the number of the attempt.
func awaitProvider(ctx context.Context, attempts *atomic.Int32) (string, error) {
	attempt, err := understudy.SideEffect(ctx, "provider", func(context.Context) ([]byte, error) {
		time.Sleep(time.Second)
		return fmt.Append(nil, attempts.Add(1)), nil
	})
	return string(attempt), err
}

// saveDuring returns a snapshot in which the call that publishes the title is parked.
func (g *newsGroup) saveDuring(title string) []byte {
	conn := g.Dial("publisher")
	defer conn.Close()
	published := inBackground(func() error {
		_, err := newspb.NewNewsClient(conn).Publish(g.t.Context(), &newspb.Article{Channel: "a", Title: title})
		return err
	})

	time.Sleep(500 * time.Millisecond)
	snapshot := g.save()
	mustSucceed(g.t, <-published)
	return snapshot
}

// wantRefused checks that the positions from first to last fail.
func (g *newsGroup) wantRefused(first, last uint64) {
	g.t.Helper()
	conn := g.DialStock("stock", []int{0})
	defer conn.Close()
	for position := first; position <= last; position++ {
		g.wantEnd(g.open(conn, position), codes.OutOfRange, "")
	}
}

func TestRestoredCallTakesNoLostNumber(t *testing.T) {
	t.Parallel()
	var attempts atomic.Int32
	n := newsroom{afterAppend: func(ctx context.Context, a *newspb.Article) error {
		if a.Title != "order" {
			return nil
		}
		attempt, err := awaitProvider(ctx, &attempts)
		headlines.Append(ctx, understudy.Key(a.Channel), &newspb.Article{Title: "attempt " + attempt})
		return err
	}}

	n.run(t, "before and after a side effect", 1, func(g *newsGroup) {
		kept := g.publish("kept")
		snapshot := g.saveDuring("order")
		lost := g.publish("lost")

		g.restoreWithoutStore(snapshot)
		g.publish("new")
		g.wantRefused(kept+1, lost)
		g.open(g.Dial("reader"), kept, "order", "attempt 2", "new")

		// The second restore of this file loses the events of the first.
		first, err := g.open(g.Dial("reader"), kept).Recv()
		mustSucceed(g.t, err)
		g.restoreWithoutStore(snapshot)
		g.publish("new")
		g.wantRefused(first.Number, first.Number+1)
		g.open(g.Dial("reader"), kept, "order", "attempt 3", "new")
	})
}

// A handler may keep the number of its event in a row, so a restore should not change it later.
func TestRestoredCallKnowsTheNumberOfItsLaterEvent(t *testing.T) {
	t.Parallel()
	var attempts atomic.Int32
	var assigned atomic.Uint64
	n := newsroom{afterAppend: func(ctx context.Context, a *newspb.Article) error {
		_, err := awaitProvider(ctx, &attempts)
		receipt := &newspb.Article{Title: "receipt"}
		headlines.Append(ctx, "a/receipts", receipt)
		assigned.Store(receipt.Number)
		return err
	}}

	n.run(t, "restore", 1, func(g *newsGroup) {
		snapshot := g.saveDuring("order")
		lost := assigned.Load()
		g.restoreWithoutStore(snapshot)
		g.AwaitInSync(1)

		last := headlines.Last(g.Replica(0).ReadContext(g.t.Context()), "a/receipts")
		if last == lost || last != assigned.Load() {
			g.t.Errorf("the event has the number %d; the handler saw %d, and the lost event had %d",
				last, assigned.Load(), lost)
		}
	})
}

// The table that a promotion uses to find new events has collisions, which a restore must avoid.
func TestRestoreKeepsTheNumbersOfOtherKeys(t *testing.T) {
	t.Parallel()
	const keys = 1000
	var attempts atomic.Int32
	n := newsroom{afterAppend: func(ctx context.Context, a *newspb.Article) error {
		for i := range keys {
			headlines.Append(ctx, understudy.Key("a", fmt.Sprint(a.Title, i)), new(newspb.Article))
		}
		_, err := awaitProvider(ctx, &attempts)
		return err
	}}

	n.run(t, "restore", 1, func(g *newsGroup) {
		g.publish("kept")
		g.restoreWithoutStore(g.saveDuring("unfinished"))
		g.AwaitInSync(1)

		rows := g.Replica(0).ReadContext(g.t.Context())
		for i := range keys {
			kept := headlines.Last(rows, understudy.Key("a", fmt.Sprint("kept", i)))
			unfinished := headlines.Last(rows, understudy.Key("a", fmt.Sprint("unfinished", i)))
			if kept != 1 || unfinished == 1 {
				g.t.Fatalf("the kept event %d has the number %d, and the unfinished one %d", i, kept, unfinished)
			}
		}
	})
}

func TestCleanupOfARestoredStreamTakesNoLostNumber(t *testing.T) {
	t.Parallel()
	visit := func(_ any, s grpc.ServerStream) error {
		ctx := s.Context()
		if !understudy.StreamState(ctx, new(newspb.Article)) {
			headlines.Append(ctx, "a", &newspb.Article{Title: "joined"})
		}
		err := s.RecvMsg(new(newspb.Article))
		headlines.Append(ctx, "a", &newspb.Article{Title: "left"})
		return err
	}
	desc := grpc.StreamDesc{StreamName: "Visit", Handler: visit, ClientStreams: true, ServerStreams: true}

	release := newsroom{}.release("1")
	registerNews := release.Register
	release.Register = func(r grpc.ServiceRegistrar) {
		registerNews(r)
		r.RegisterService(&grpc.ServiceDesc{ServiceName: "news.Lobby", HandlerType: (*any)(nil),
			Streams: []grpc.StreamDesc{desc}}, new(int))
	}
	release.Options = append(release.Options, replica.WithOrdered("/news.Lobby/Visit"),
		replica.WithKey("/news.Lobby/Visit", "channel"))

	synctest.Test(t, func(t *testing.T) {
		g := &newsGroup{release.Start(t, 1, understudytest.Logger(verbose)), t}
		ctx, cancel := context.WithCancel(metadata.AppendToOutgoingContext(t.Context(), "channel", "a"))
		defer cancel()
		_, err := g.Dial("guest").NewStream(ctx, &desc, "/news.Lobby/Visit")
		mustSucceed(t, err)
		g.open(g.Dial("reader"), 0, "joined")

		snapshot := g.save()
		lost := g.publish("lost")
		g.restoreWithoutStore(snapshot)
		g.wantRefused(lost, lost)
		g.open(g.Dial("reader"), 1, "left")
	})
}

func TestPromotionDuringARestoreRefusesPositionsAfterTheMismatch(t *testing.T) {
	t.Parallel()
	twice := newsroom{afterAppend: func(ctx context.Context, a *newspb.Article) error {
		if a.Title == "differs" {
			headlines.Append(ctx, understudy.Key(a.Channel), &newspb.Article{Title: "extra"})
		}
		return nil
	}}.release("1")

	synctest.Test(t, func(t *testing.T) {
		old := fakedisk.New(journal.Sync, time.Millisecond)
		defer old.Crash()
		options := []replica.Option{replica.WithJournal(old.Open())}
		g := &newsGroup{newsroom{}.release("1").Start(t, 1, understudytest.Logger(verbose),
			understudytest.EachReplica(func(string) []replica.Option { return options })), t}
		kept := g.publish("kept")
		suspect := g.publish("differs", "last")
		time.Sleep(time.Second) // the checksums reach the journal

		g.Kill(0)
		old.Crash()
		empty := fakedisk.New(journal.Sync, time.Millisecond)
		defer empty.Crash()
		defer g.Kill(0) // before its disk
		options = []replica.Option{replica.WithJournal(empty.Open())}
		g.StartRelease(0, twice)
		wantCause(t, g.RestoreJournal(0, old.Open())(), "quarantined")
		mustSucceed(t, g.Replica(0).Promote(t.Context(), false))

		g.publish("new")
		g.wantRefused(suspect, suspect)
		g.open(g.Dial("reader"), kept, "differs", "extra", "last", "new")
	})
}
