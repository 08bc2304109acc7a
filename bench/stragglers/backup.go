package main

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/feed"
	"github.com/understudy-rpc/understudy/bench/kv"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// The hosts that a fault slows down. The first replica is the first primary or leader.
var (
	firstPrimary = replicas[0]
	straggler    = replicas[2]
)

// A fault slows the victim down for the given time. It runs beside the load.
type fault func(n *simnet.Network, victim string, lasts time.Duration)

// distance adds a delay to each direction of the victim's links.
func distance(delay time.Duration) fault {
	return func(n *simnet.Network, victim string, _ time.Duration) {
		for _, other := range append(slices.Clip(replicas), client) {
			if other != victim {
				n.Slow(simnet.Link{From: victim, To: other}, delay)
				n.Slow(simnet.Link{From: other, To: victim}, delay)
			}
		}
	}
}

// stalls holds the victim's traffic at the end of each period.
func stalls(stall, period time.Duration) fault {
	return func(n *simnet.Network, victim string, lasts time.Duration) {
		for range lasts / period {
			time.Sleep(period - stall)
			n.Pause(victim)
			time.Sleep(stall)
			n.Resume(victim)
		}
	}
}

// A namedFault's name is a part of the names of its figures.
type namedFault struct {
	name   string
	fault  fault
	evicts bool // the fault outlasts the failure timeout
}

// slowdowns are the faults that a replica survives without being evicted or replaced as failed.
var slowdowns = []namedFault{
	{name: "5_ms_away", fault: distance(5 * time.Millisecond)},
	{name: "30_ms_away", fault: distance(30 * time.Millisecond)},
	{name: "stalls_50_ms", fault: stalls(50*time.Millisecond, 100*time.Millisecond)},
	{name: "stalls_400_ms", fault: stalls(400*time.Millisecond, 2*time.Second)},
}

var stragglerFaults = slices.Concat(
	[]namedFault{{name: "steady"}},
	slowdowns,
	[]namedFault{{name: "hangs", fault: stalls(3*time.Second, 5*time.Second), evicts: true}},
)

// publishedRate is the load, in operations per second, whose latencies have names of their own.
const publishedRate = 400

// compareSlowBackups prints the figures of each fault, and then the worst ratios to Raft.
func compareSlowBackups(t *testing.T) {
	var calls, nested, subscriber ratios
	for _, rate := range []int{50, publishedRate} {
		for _, f := range stragglerFaults {
			tr := trial{name: "backup_" + f.name, schedule: brief, rate: rate, victim: straggler, fault: f.fault,
				changesGroup: f.evicts, quorumCommit: true}

			raft := tr.measure(t, "raft", raftCalls)
			library := tr.measure(t, "library", libraryCalls)
			if rate == publishedRate {
				tr.printWrites(t, library, raft)
			}

			calls.add(library, raft)
			calls.add(tr.measure(t, "stock", stockCalls), raft)
			nested.add(tr.measure(t, "nested", nestedCalls), tr.measure(t, "raft pair", raftNestedCalls))
			subscriber.add(tr.measure(t, "feed", subscription), tr.measure(t, "raft feed", raftSubscription))
		}
	}

	fmt.Printf("straggler_write_p99_x_raft=%.2f\nstraggler_read_p99_x_raft=%.2f\n", calls.write, calls.read)
	fmt.Printf("straggler_nested_p99_x_raft=%.2f\n", nested.write)
	fmt.Printf("straggler_subscriber_p99_x_raft=%.2f\n", subscriber.write)
}

var withStockClients = understudytest.ReplicaOptions(
	replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous))

func stockCalls(t *testing.T, tr trial) (kv.KVClient, []*simnet.Network) {
	c := startUnderstudy(t, tr, tableService{}, withStockClients)
	return kv.NewKVClient(c.DialStock(client, []int{0})), []*simnet.Network{c.Network()}
}

// callingService writes each record to another group, and then to its own.
type callingService struct {
	tableService
	callee kv.KVClient
}

func (s callingService) Put(ctx context.Context, r *kv.Record) (*kv.PutReply, error) {
	if _, err := s.callee.Put(ctx, r); err != nil {
		return nil, err
	}
	return s.tableService.Put(ctx, r)
}

func nestedCalls(t *testing.T, tr trial) (kv.KVClient, []*simnet.Network) {
	callee, networks := libraryCalls(t, tr)
	c := startUnderstudy(t, tr, callingService{callee: callee}, understudytest.Name("caller"))
	return kv.NewKVClient(c.Dial(client)), append(networks, c.Network())
}

// callingRaftService commits its intent, calls another group, and commits the result.
type callingRaftService struct {
	raftService
	callee kv.KVClient
}

func (s callingRaftService) Put(ctx context.Context, r *kv.Record) (*kv.PutReply, error) {
	if _, err := s.raftService.Put(ctx, r); err != nil {
		return nil, err
	}
	if _, err := s.callee.Put(ctx, r); err != nil {
		return nil, err
	}
	return s.raftService.Put(ctx, r)
}

func raftNestedCalls(t *testing.T, tr trial) (kv.KVClient, []*simnet.Network) {
	callee, networks := raftCalls(t, tr)
	conn, n := startRaft(t, tr, func(s raftService) kv.KVServer { return callingRaftService{s, callee} })
	return kv.NewKVClient(conn), append(networks, n)
}

// maxEvents exceeds the number of writes in a trial.
const maxEvents = 10_000

var topic = understudy.NewTopic[*feed.Event]("events", "number", maxEvents)

type topicService struct {
	tableService
	feed.UnimplementedFeedServer
}

func (topicService) Publish(ctx context.Context, p *feed.Publication) (*feed.Position, error) {
	topic.Append(ctx, understudy.Key(p.GetTopic()), p.GetEvent())
	return new(feed.Position), nil
}

func (topicService) Subscribe(from *feed.Position, stream feed.Feed_SubscribeServer) error {
	return topic.Follow(stream, understudy.Key(from.GetTopic()), from.GetNumber())
}

func subscription(t *testing.T, tr trial) (kv.KVClient, []*simnet.Network) {
	c := startUnderstudy(t, tr, topicService{})
	return newPublisher(t, c.Dial(client)), []*simnet.Network{c.Network()}
}

// raftFeed sends each event to its one subscriber as soon as the event is committed.
type raftFeed struct {
	raftService
	feed.UnimplementedFeedServer
	events chan *feed.Event
}

func (s raftFeed) Publish(_ context.Context, p *feed.Publication) (*feed.Position, error) {
	if err := s.leader.Apply([]byte(p.GetTopic()), 0).Error(); err != nil {
		return nil, err
	}
	s.events <- p.GetEvent()
	return new(feed.Position), nil
}

func (s raftFeed) Subscribe(_ *feed.Position, stream feed.Feed_SubscribeServer) error {
	for {
		select {
		case e := <-s.events:
			if err := stream.Send(e); err != nil {
				return err
			}
		case <-stream.Context().Done():
			return nil
		}
	}
}

func raftSubscription(t *testing.T, tr trial) (kv.KVClient, []*simnet.Network) {
	conn, n := startRaft(t, tr, func(s raftService) kv.KVServer {
		return raftFeed{raftService: s, events: make(chan *feed.Event, maxEvents)}
	})
	return newPublisher(t, conn), []*simnet.Network{n}
}

// A publisher is a client whose Put publishes an event, and waits until a subscriber has it.
type publisher struct {
	kv.KVClient
	feed     feed.FeedClient
	lastID   atomic.Int64 // an event carries its ID in the field Began
	received sync.Map     // a channel for each ID, which the subscriber closes
}

const topicName = "news"

func newPublisher(t *testing.T, conn *grpc.ClientConn) *publisher {
	p := &publisher{KVClient: kv.NewKVClient(conn), feed: feed.NewFeedClient(conn)}
	stream, err := p.feed.Subscribe(t.Context(), &feed.Position{Topic: topicName})
	check(t, err)

	go func() {
		for {
			e, err := stream.Recv()
			if err != nil { // Put reports a subscription that ends early
				return
			}
			if received, ok := p.received.LoadAndDelete(e.GetBegan()); ok {
				close(received.(chan struct{}))
			}
		}
	}()
	return p
}

func (p *publisher) Put(ctx context.Context, _ *kv.Record, _ ...grpc.CallOption) (*kv.PutReply, error) {
	id := p.lastID.Add(1)
	received := make(chan struct{})
	p.received.Store(id, received)
	if _, err := p.feed.Publish(ctx, &feed.Publication{Topic: topicName, Event: &feed.Event{Began: id}}); err != nil {
		return nil, err
	}

	select {
	case <-received:
		return new(kv.PutReply), nil
	case <-time.After(brief.duration):
		return nil, fmt.Errorf("the subscriber has not received event %d", id)
	}
}
