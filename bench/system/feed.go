package system

import (
	"context"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/feed"
)

// feedSystems serve the Feed service instead of the Counter service. Their states count the
// publications in Adds.
var feedSystems = []System{
	withWorkload(System{Name: "feed-plain", server: newPlain, Dial: dialPlain}, Workload{Feed: true}),
	withWorkload(understudyIn(mode{unset: true}, "feed"), Workload{Feed: true, Tables: true}),
}

const keepEvents = 50_000

var eventTopic = understudy.NewTopic[*feed.Event]("events", "number", keepEvents)

func (a *adder) registerFeed(s grpc.ServiceRegistrar) {
	if a.Tables {
		feed.RegisterFeedServer(s, topicFeed{app: a})
	} else {
		feed.RegisterFeedServer(s, &plainFeed{app: a, topics: map[string]*plainTopic{}})
	}
}

// subscriberCounts lets the benchmark confirm that its subscribers are open, or stalled.
type subscriberCounts struct {
	open  atomic.Int64
	sends atomic.Uint64
}

func (c *subscriberCounts) report() control.SubscriberReport {
	return control.SubscriberReport{Open: int(c.open.Load()), Sends: c.sends.Load()}
}

// topicFeed implements the Feed service with Topic.Follow.
type topicFeed struct {
	feed.UnimplementedFeedServer
	app *adder
}

// Publish implements feed.FeedServer.
func (f topicFeed) Publish(ctx context.Context, p *feed.Publication) (*feed.Position, error) {
	eventTopic.Append(ctx, understudy.Key(p.Topic), p.Event)
	f.app.countWrite()
	return &feed.Position{Number: p.Event.GetNumber()}, nil
}

// Subscribe implements feed.FeedServer.
func (f topicFeed) Subscribe(from *feed.Position, stream feed.Feed_SubscribeServer) error {
	f.app.subscribers.open.Add(1)
	defer f.app.subscribers.open.Add(-1)
	return eventTopic.Follow(countedStream{stream, &f.app.subscribers}, understudy.Key(from.Topic), from.Number)
}

// countedStream counts the events of a subscriber.
type countedStream struct {
	feed.Feed_SubscribeServer
	counts *subscriberCounts
}

// Send implements feed.Feed_SubscribeServer.
func (s countedStream) Send(e *feed.Event) error {
	s.counts.sends.Add(1)
	return s.Feed_SubscribeServer.Send(e)
}

// plainFeed implements the Feed service as one would without replication: subscribers share the
// decoded events in a ring, and wait on a channel.
type plainFeed struct {
	feed.UnimplementedFeedServer
	app *adder

	mu     sync.Mutex // guards topics and their fields
	topics map[string]*plainTopic
}

type plainTopic struct {
	ring    [keepEvents]*feed.Event
	last    uint64
	changed chan struct{} // closed by the next publication
}

func (f *plainFeed) topic(name string) *plainTopic {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.topics[name] == nil {
		f.topics[name] = &plainTopic{changed: make(chan struct{})}
	}
	return f.topics[name]
}

// Publish implements feed.FeedServer.
func (f *plainFeed) Publish(_ context.Context, p *feed.Publication) (*feed.Position, error) {
	t := f.topic(p.Topic)
	f.app.countWrite()
	f.mu.Lock()
	defer f.mu.Unlock()
	t.last++
	p.Event.Number = t.last
	t.ring[t.last%keepEvents] = p.Event
	close(t.changed)
	t.changed = make(chan struct{})
	return &feed.Position{Number: t.last}, nil
}

// Subscribe implements feed.FeedServer.
func (f *plainFeed) Subscribe(from *feed.Position, stream feed.Feed_SubscribeServer) error {
	f.app.subscribers.open.Add(1)
	defer f.app.subscribers.open.Add(-1)
	t := f.topic(from.Topic)
	done := stream.Context().Done()
	for next := from.Number + 1; ; {
		f.mu.Lock()
		e := t.ring[next%keepEvents]
		changed := t.changed
		f.mu.Unlock()
		switch {
		case e.GetNumber() > next:
			return status.Error(codes.OutOfRange, "the event has expired")
		case e.GetNumber() == next:
			f.app.subscribers.sends.Add(1)
			if err := stream.Send(e); err != nil {
				return err
			}
			next++
		default:
			select {
			case <-changed:
			case <-done:
				return nil
			}
		}
	}
}
