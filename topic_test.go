package understudy_test

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/testutil/newspb"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// event is any message with a uint64 field. Rows is its number, and Name its payload.
type event = pb.Migration

func newTopic(keep int) *understudy.Topic[*event] {
	return understudy.NewTopic[*event]("events", "rows", keep)
}

// describeEvent formats a result of Next or At.
func describeEvent(e *event, err error) string {
	s := status.Convert(err)
	switch {
	case err == nil && e == nil:
		return "nil"
	case err == nil:
		return fmt.Sprint(e.GetRows(), " ", e.GetName())
	case s.Code() != codes.OutOfRange || len(s.Details()) != 1:
		return err.Error()
	}
	info := s.Details()[0].(*errdetails.ErrorInfo)
	return fmt.Sprint(info.GetReason(), " ", info.GetMetadata()["first"], "-", info.GetMetadata()["last"])
}

// modelTopic holds all events that one key has ever had.
type modelTopic []modelEvent

type modelEvent struct {
	payload string
	expires time.Time // zero without a TTL
}

// at specifies Topic.At for the number after+1. It returns the first kept number too.
func (m modelTopic) at(after uint64, keep int, now time.Time) (result string, first uint64) {
	last := uint64(len(m))
	reason := "EVENTS_EXPIRED"
	first = after + 1
	if after > last {
		reason = "POSITION_IN_FUTURE"
		first = 1
	}
	for ; first <= last; first++ {
		expires := m[first-1].expires
		if int(last-first) < keep && (expires.IsZero() || expires.After(now)) {
			break
		}
	}
	switch {
	case after == last:
		return "nil", first
	case first-1 == after:
		return fmt.Sprint(first, " ", m[after].payload), first
	}
	return fmt.Sprint(reason, " ", first, "-", last), first
}

func TestTopicMatchesAModel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		keys := []understudy.Path{"a", "ab", "a/b",
			understudy.Key("a", 1), understudy.Key("a", 2, 1), understudy.Key("a/")}
		for _, keep := range []int{1, 2, 5, math.MaxInt} {
			random := rand.New(rand.NewPCG(1, uint64(keep)))
			topic := newTopic(keep)
			u := newUnit(t, topic)
			models := map[string]modelTopic{}
			for step := range 400 {
				key := keys[random.IntN(len(keys))]
				ctx := understudytest.RestrictToKeys(u.Context(), key)
				e := &event{Name: fmt.Sprint("step ", step), Rows: 99}
				switch ttl := time.Duration(1+random.IntN(20)) * time.Second; random.IntN(8) {
				case 0, 1, 2:
					if err := u.Advance(time.Second); err != nil {
						t.Fatal(err)
					}
				case 3:
					topic.Append(ctx, key, e)
					models[string(key)] = append(models[string(key)], modelEvent{payload: e.GetName()})
				default:
					topic.Append(ctx, key, e, understudy.TTL(ttl))
					expires := understudy.Now(ctx).Add(ttl)
					models[string(key)] = append(models[string(key)], modelEvent{e.GetName(), expires})
				}
				models[string(key)].check(ctx, t, topic, string(key), keep)
			}
		}
	})
}

func (m modelTopic) check(ctx context.Context, t *testing.T, topic *understudy.Topic[*event], key string, keep int) {
	t.Helper()
	last := uint64(len(m))
	if got := topic.Last(ctx, understudy.Path(key)); got != last {
		t.Fatalf("keep %d: Last(%q) = %d, want %d", keep, key, got, last)
	}
	for i := range last + 4 {
		after := i - 1 // the first is the largest position
		want, first := m.at(after, keep, understudy.Now(ctx))
		if got := describeEvent(topic.At(ctx, understudy.Path(key), after+1)); got != want {
			t.Fatalf("keep %d: At(%q, %d) = %s, want %s", keep, key, after+1, got, want)
		}
		if after == 0 {
			want, _ = m.at(first-1, keep, understudy.Now(ctx))
		}
		if got := describeEvent(topic.Next(ctx, understudy.Path(key), after)); got != want {
			t.Fatalf("keep %d: Next(%q, %d) = %s, want %s", keep, key, after, got, want)
		}
	}
}

// The model is the list of the numbers that the key has assigned since its last deletion.
func TestTopicAcceptsOnlyThePositionsOfKeptEvents(t *testing.T) {
	for _, keep := range []int{1, 2, 5, math.MaxInt} {
		random := rand.New(rand.NewPCG(2, uint64(keep)))
		topic := newTopic(keep)
		env := turn.New("test", orderstate.OrderInfo{}, nil)
		env.Tx = newTopicDB(t, topic).Begin(wire.Protocol, nil)
		ctx := env.Context()
		topic.Append(ctx, "a/b", new(event))

		var numbers, discarded []uint64
		var highest uint64
		for range 100 {
			switch random.IntN(10) {
			case 0:
				topic.Delete(ctx, "a")
				discarded = append(discarded, numbers...)
				numbers = nil
			case 1, 2, 3:
				discarded = append(discarded, highest+1, highest+2)
				highest += 2
				env.Discarded.Store(&pb.Discarded{LostUpTo: highest})
			default:
				e := new(event)
				topic.Append(ctx, "a", e, understudy.TTL(time.Hour))
				highest = e.GetRows()
				numbers = append(numbers, highest)
			}
			checkPositions(ctx, t, topic, keep, numbers, discarded)
		}
	}
}

func checkPositions(
	ctx context.Context, t *testing.T, topic *understudy.Topic[*event], keep int, numbers, discarded []uint64,
) {
	t.Helper()
	for _, position := range discarded {
		if e, err := topic.Next(ctx, "a", position); status.Code(err) != codes.OutOfRange {
			t.Fatalf("keep %d: Next(%d) = %v, %v for a discarded position", keep, position, e, err)
		}
	}

	previous := uint64(0)
	for i, number := range numbers {
		want := number
		if len(numbers)-i > keep {
			want = 0
		}
		for _, position := range []uint64{previous, number - 1} {
			if e, err := topic.At(ctx, "a", position+1); e.GetRows() != want {
				t.Fatalf("keep %d: At(%d) = %v, %v; want event %d of %v", keep, position+1, e, err, want, numbers)
			}
		}
		previous = number
	}

	rows := 0
	for range understudy.NewTable[*event]("events").Scan(ctx, "a") {
		rows++
	}
	if want := min(keep, len(numbers)) + 1; rows != want { // one belongs to the key "a/b"
		t.Fatalf("keep %d: %d events are stored, want %d", keep, rows, want)
	}
}

func TestTopicStatesTheKeptRangeInItsErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		topic := newTopic(2)
		u := newUnit(t, topic)
		ctx := u.Context()
		for range 4 {
			topic.Append(ctx, "a", new(event), understudy.TTL(time.Second))
		}
		want := func(after uint64, text string) {
			t.Helper()
			if _, err := topic.Next(ctx, "a", after); status.Convert(err).Message() != "understudy: "+text {
				t.Errorf("Next(%d): %v, want %q", after, err, text)
			}
		}
		want(1, "events after position 1 have expired; the kept range is 3 to 4; resume at position 2")
		want(5, "position 5 is in the future; the kept range is 3 to 4; resume at position 2")
		if err := u.Advance(time.Second); err != nil {
			t.Fatal(err)
		}
		want(3, "events after position 3 have expired; no later event is kept, and the newest number is 4; "+
			"resume at position 4")
	})
}

func TestTopicDeletesExcessEventsAfterKeepIsLowered(t *testing.T) {
	long := newTopic(100)
	short := newTopic(2)
	ctx := understudytest.Context(t, long)
	for range 100 {
		long.Append(ctx, "a", new(event), understudy.TTL(time.Hour))
	}
	var stored []int
	for range 8 {
		e := new(event)
		short.Append(ctx, "a", e)
		if got, _ := short.Next(ctx, "a", 0); got.GetRows() != e.GetRows()-1 {
			t.Errorf("the oldest event is %d after Append has assigned %d", got.GetRows(), e.GetRows())
		}
		rows := 0
		for range understudy.NewTable[*event]("events").Scan(ctx, "a") {
			rows++
		}
		stored = append(stored, rows)
	}
	if want := []int{85, 70, 55, 40, 25, 10, 2, 2}; !slices.Equal(stored, want) {
		t.Errorf("stored events: %v, want %v", stored, want)
	}
	if got := describeEvent(long.Next(ctx, "a", 50)); got != "EVENTS_EXPIRED 107-108" {
		t.Errorf("after keep is raised again, Next = %s", got)
	}
}

// Without the migration, the two releases would delete different events.
func TestKeepChangesWithAMigration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		long := understudy.NewTopic[*newspb.Article]("articles", "number", 100)
		shorten := understudy.NewMigration("shorten")
		release := func(version string, isShort func(context.Context) bool,
			declared ...understudy.Declaration,
		) understudytest.Release {
			return understudytest.Release{Version: version, Tables: declared,
				RegisterState: func(s grpc.ServiceRegistrar) replica.Snapshotter {
					newspb.RegisterNewsServer(s, changingNews{news{subscribe: everyArticle}, long, isShort})
					return nil
				}}
		}
		c := release("1", func(context.Context) bool { return false }, long).Start(t, 3)
		n := &newsGroup{conn: c.Dial("client")}
		for i := range 3 {
			n.publish("a", "b", "c", "d")
			if err := c.Deploy(release("2", shorten.Started, articles, shorten), i); err != nil {
				t.Fatal(err)
			}
		}
		time.Sleep(10 * time.Second)
		n.publish("e")
		c.AwaitExecuted()
		if a, err := n.subscribe(0).Recv(); a.GetNumber() != 11 {
			t.Errorf("the oldest article is %v, %v; want number 11", a, err)
		}
	})
}

// changingNews appends to another topic than news until isShort returns true.
type changingNews struct {
	news
	long    *understudy.Topic[*newspb.Article]
	isShort func(context.Context) bool
}

func (n changingNews) Publish(ctx context.Context, a *newspb.Article) (*newspb.Article, error) {
	if n.isShort(ctx) {
		return n.news.Publish(ctx, a)
	}
	n.long.Append(ctx, understudy.Key(a.Channel), a)
	return a, nil
}

// topicDB runs transactions on the tables of a topic.
type topicDB struct{ *tables.DB }

func newTopicDB(t *testing.T, topic understudy.Declaration) topicDB {
	t.Helper()
	catalog, err := tables.Declare(topic)
	if err != nil {
		t.Fatal(err)
	}
	return topicDB{tables.New(catalog)}
}

// commit runs f as a call with the given keys, and returns the error of an invalid operation.
func (db topicDB) commit(f func(context.Context), keys ...string) error {
	tx := db.Begin(wire.Protocol, keys)
	f(turn.WithTx(context.Background(), tx))
	if err := tx.Err(); err != nil {
		return err
	}
	return db.Apply(tx.TakeWrites())
}

func TestOnlyItsOwnKeyWakesATopicsSubscriber(t *testing.T) {
	topic := newTopic(2)
	db := newTopicDB(t, topic)
	for after := range uint64(4) {
		tx := db.BeginRead([]string{"a"})
		tx.Record()
		if got := describeEvent(topic.Next(turn.WithTx(t.Context(), tx), "a", after)); got != "nil" {
			t.Fatalf("Next(%d) = %s", after, got)
		}
		watch := db.Watch(tx.TakeReads(), nil, func(int) {})
		for _, key := range []string{"b", "ab", "a/b", string(understudy.Key("a", after+1)), "a"} {
			if err := db.commit(func(ctx context.Context) {
				topic.Append(ctx, understudy.Path(key),
					new(event))
			}); err != nil {
				t.Fatal(err)
			}
			if watch.IsStale() != (key == "a") {
				t.Errorf("position %d: after an event of %q, IsStale = %v", after, key, watch.IsStale())
			}
		}
		watch.Stop()
	}
}

func TestInvalidUseOfATopicFailsTheCall(t *testing.T) {
	topic := newTopic(1)
	db := newTopicDB(t, topic)
	for key, want := range map[string]codes.Code{
		"": codes.InvalidArgument, "a/": codes.InvalidArgument, "/a": codes.InvalidArgument,
		"a//1": codes.InvalidArgument, string(understudy.Key("")): codes.InvalidArgument, "b": codes.FailedPrecondition,
		"a/" + strings.Repeat("x", 1000): codes.OK, "a/" + strings.Repeat("x", 1001): codes.InvalidArgument,
		"a" + strings.Repeat("/x", 61): codes.OK, "a" + strings.Repeat("/x", 62): codes.InvalidArgument,
	} {
		err := db.commit(func(ctx context.Context) {
			topic.Append(ctx, understudy.Path(key), new(event))
			topic.Append(ctx, understudy.Path(key), new(event))
			for after := range uint64(3) {
				if _, err := topic.Next(ctx, understudy.Path(key), after); status.Code(err) != want {
					t.Errorf("Next(%.20q, %d): %v, want %v", key, after, err, want)
				}
			}
		}, "a")
		if status.Code(err) != want {
			t.Errorf("Append(%.20q): %v, want %v", key, err, want)
		}
	}
	err := db.commit(func(ctx context.Context) {
		topic.Append(ctx, "a", new(event))
		topic.Append(ctx, "a", nil)
	})
	if status.Code(err) != codes.InvalidArgument {
		t.Errorf("Append(nil): %v", err)
	}
	if last := topic.Last(turn.WithTx(t.Context(), db.BeginRead(nil)), "a"); last != 0 {
		t.Errorf("a call that was rolled back has used up the number %d", last)
	}
}

func TestInvalidTopicsAreRejected(t *testing.T) {
	for i, topic := range []understudy.Declaration{
		understudy.NewTopic[*event]("events", "unknown", 1),
		understudy.NewTopic[*event]("events", "", 1),
		understudy.NewTopic[*event]("events", "name", 1),
		understudy.NewTopic[*pb.Timer]("events", "attempts", 1),
		understudy.NewTopic[*pb.Timer]("events", "due_us", 1),
		understudy.NewTopic[*structpb.Value]("events", "number_value", 1),
	} {
		if _, err := tables.Declare(topic); err == nil || !strings.Contains(err.Error(), "has no field") {
			t.Errorf("topic %d: %v", i, err)
		}
	}
	for name, keep := range map[string]int{"zero": 0, "negative": -1, "": 1, "understudy.a": 1} {
		func() {
			defer func() {
				if recover() == nil {
					t.Errorf("NewTopic(%q, %d) did not panic", name, keep)
				}
			}()
			understudy.NewTopic[*event](name, "rows", keep)
		}()
	}
}
