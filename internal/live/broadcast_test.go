package live

import (
	"context"
	"math"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/orderstate"
)

// fakeTopic has the events from first to last, each of which is its own number and entry.
type fakeTopic struct {
	t           *testing.T
	db          *tables.DB
	broadcasts  Broadcasts
	counters    Counters
	first, last atomic.Uint64
}

func withTopic(t *testing.T, test func(*testing.T, *fakeTopic)) {
	t.Parallel()
	topic := &fakeTopic{db: tables.New(new(tables.Catalog))}
	topic.first.Store(1)
	synctest.Test(t, func(t *testing.T) {
		topic.t = t
		test(t, topic)
	})
	if n := len(topic.broadcasts.byKey); n > 0 {
		t.Errorf("%d broadcasts outlast their subscribers", n)
	}
}

func (topic *fakeTopic) publish(events uint64) {
	topic.last.Add(events)
	topic.db.SetOwned(nil) // wakes every listener
	synctest.Wait()
}

// fakeSubscriber is the Host and the Client of a live read of a fakeTopic.
type fakeSubscriber struct {
	window int
	gate   chan struct{} // unless it is nil, an evaluation that finds an event waits for it

	topic               *fakeTopic
	tx                  *tables.Tx
	first, last         uint64 // the snapshot
	charged, maxCharged int
	received            []uint64
}

// subscribe starts s at position 0, and returns it once it waits.
func (topic *fakeTopic) subscribe(s *fakeSubscriber) *fakeSubscriber {
	s.topic = topic
	s.tx = topic.db.BeginLongRead(nil,
		tables.Allowance{Account: new(budget.Account), Limit: func() int { return math.MaxInt }})
	r := NewReader(s.tx, 0, s, s, &topic.counters)
	send := func(m proto.Message) error {
		if uint64(r.Entry()) < numberOf(m) {
			topic.t.Errorf("event %d waits only for entry %d", numberOf(m), r.Entry())
		}
		s.received = append(s.received, numberOf(m))
		return nil
	}
	go func() {
		_ = r.Follow(topic.t.Context(), nil, Source{Next: s.next, Position: numberOf}, send) // until the test ends
	}()
	synctest.Wait()
	return s
}

func numberOf(m proto.Message) uint64 {
	event, _ := m.(*wrapperspb.UInt64Value)
	return event.GetValue()
}

func (s *fakeSubscriber) next(last proto.Message) (event proto.Message, _ error) {
	if number := max(numberOf(last)+1, s.first); number <= s.last {
		event = wrapperspb.UInt64(number)
	}
	if event != nil && s.gate != nil {
		<-s.gate
	}
	return event, nil
}

func (s *fakeSubscriber) Refresh() orderstate.OrderNum {
	s.topic.db.Refresh(s.tx)
	s.first = s.topic.first.Load()
	s.last = s.topic.last.Load()
	return orderstate.OrderNum(s.last)
}

func (*fakeSubscriber) Evaluate(_ context.Context, _ Line, f func()) error {
	f()
	return nil
}

func (s *fakeSubscriber) Charge(bytes int) {
	s.charged += bytes
	s.maxCharged = max(s.maxCharged, s.charged)
}

func (*fakeSubscriber) SpareBytes() int                          { return math.MaxInt }
func (s *fakeSubscriber) Broadcasts() *Broadcasts                { return &s.topic.broadcasts }
func (s *fakeSubscriber) AwaitWindow() (int, error)              { return s.window, nil }
func (*fakeSubscriber) LastFollowed(proto.Message) (bool, error) { return false, nil }

func TestSubscriberRejectsAnOlderSharedBatch(t *testing.T) {
	withTopic(t, func(t *testing.T, topic *fakeTopic) {
		evaluator := topic.subscribe(&fakeSubscriber{window: 1000, gate: make(chan struct{})})
		topic.publish(1)
		topic.first.Store(2) // event 1 expires during the evaluation
		late := topic.subscribe(&fakeSubscriber{window: 1000})
		close(evaluator.gate)
		synctest.Wait()

		topic.publish(1)
		if !slices.Equal(evaluator.received, []uint64{1, 2}) || !slices.Equal(late.received, []uint64{2}) {
			t.Errorf("the evaluator received %v, and the late subscriber %v", evaluator.received, late.received)
		}
	})
}

func TestSharedBatchFitsEachSubscribersLimit(t *testing.T) {
	withTopic(t, func(t *testing.T, topic *fakeTopic) {
		const events = 100
		evaluator := topic.subscribe(&fakeSubscriber{window: 1 << 20})
		large := topic.subscribe(&fakeSubscriber{window: 1 << 20})
		small := topic.subscribe(&fakeSubscriber{window: 1000})
		topic.publish(events)

		for _, s := range []*fakeSubscriber{large, small} {
			if len(s.received) != events || !slices.Equal(s.received, evaluator.received) {
				t.Errorf("received %v with a window of %d bytes", s.received, s.window)
			}
		}
		if large.maxCharged < events*messageOverhead || small.maxCharged > 2*small.window {
			t.Errorf("the subscribers were charged up to %d and %d bytes", large.maxCharged, small.maxCharged)
		}
	})
}
