package client

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/feed"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

const (
	followedTopic = "followed"
	otherTopic    = "other" // has no subscribers
)

// feedClient publishes events, and checks that each subscriber receives all of them in order. Only
// one window may run at a time.
type feedClient struct {
	dial      func() (*grpc.ClientConn, error)
	publisher feed.FeedClient // has a connection of its own
	padding   []byte
	started   time.Time // the origin of Event.began
	fail      context.CancelCauseFunc
	load      control.FeedLoad // set once, by DoSubscribe
	published atomic.Uint64    // to followedTopic

	delivered atomic.Uint64 // the sum over all subscribers
	target    atomic.Uint64 // the value of delivered that awaitDelivery waits for
	reached   chan struct{} // signals that delivered may have reached target

	mu   sync.Mutex      // guards lags
	lags []time.Duration // of the first subscriber, in this window
}

// feedClientMain is Main for the systems that serve the Feed service.
func feedClientMain(s system.System, cfg clientConfig, in io.Reader, out io.Writer) error {
	m := meter.New(cfg.delay)
	failed, fail := context.WithCancelCause(context.Background())
	defer fail(nil)
	c := &feedClient{
		dial:    func() (*grpc.ClientConn, error) { return s.Dial(cfg.target, m) },
		padding: make([]byte, max(0, cfg.request-proto.Size(&feed.Event{Number: 1 << 7, Began: 1})-2)),
		started: time.Now(),
		fail:    fail,
		reached: make(chan struct{}, 1),
	}
	conn, err := c.dial()
	if err != nil {
		return err
	}
	defer conn.Close()
	c.publisher = feed.NewFeedClient(conn)
	return control.Serve(context.Background(), in, out, m,
		func(_ context.Context, cmd control.Command) (control.Event, error) {
			switch cmd.Do {
			case control.DoSubscribe:
				return control.Event{}, c.subscribe(failed, cmd.Feed)
			case control.DoLoad:
				r, err := c.run(failed, cmd.Callers, cmd.For)
				return control.Event{Load: &r}, err
			}
			return control.Event{}, process.Unknown(cmd)
		})
}

// subscribe opens the subscribers, whose connections last as long as the process. It must precede
// the first publication.
func (c *feedClient) subscribe(ctx context.Context, load control.FeedLoad) error {
	c.load = load
	var clients []feed.FeedClient
	for range load.Connections {
		conn, err := c.dial()
		if err != nil {
			return err
		}
		clients = append(clients, feed.NewFeedClient(conn))
	}
	for i := range load.Subscribers {
		stream, err := clients[i%len(clients)].Subscribe(ctx, &feed.Position{Topic: followedTopic})
		if err != nil {
			return err
		}
		if !load.Stalled {
			go func() { c.fail(c.receive(stream, i == 0)) }()
		}
	}
	return nil
}

// receive runs one subscriber until its stream fails.
func (c *feedClient) receive(stream feed.Feed_SubscribeClient, measuresLag bool) error {
	for want := uint64(1); ; want++ {
		e, err := stream.Recv()
		if err != nil {
			return fmt.Errorf("receive event %d: %w", want, err)
		}
		if e.Number != want {
			return fmt.Errorf("received event %d, want %d", e.Number, want)
		}
		if measuresLag {
			c.mu.Lock()
			c.lags = append(c.lags, time.Since(c.started)-time.Duration(e.Began))
			c.mu.Unlock()
		}
		if c.delivered.Add(1) == c.target.Load() {
			select {
			case c.reached <- struct{}{}:
			default:
			}
		}
	}
}

// awaitDelivery waits until the subscribers have every event so far, unless they are stalled.
func (c *feedClient) awaitDelivery(ctx context.Context) error {
	target := c.published.Load() * uint64(c.load.Subscribers)
	c.target.Store(target)
	for !c.load.Stalled && c.delivered.Load() < target {
		select {
		case <-c.reached:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return nil
}

func (c *feedClient) publish(ctx context.Context, topic string) error {
	e := &feed.Event{Began: int64(time.Since(c.started)), Padding: c.padding}
	_, err := c.publisher.Publish(ctx, &feed.Publication{Topic: topic, Event: e})
	if err == nil && topic == followedTopic {
		c.published.Add(1)
	}
	return err
}

// run publishes for d, and waits for the deliveries. The latencies are those of the callers.
func (c *feedClient) run(ctx context.Context, callers int, d time.Duration) (control.LoadReport, error) {
	started := time.Now()
	deliveredBefore := c.delivered.Load()
	var publishing sync.WaitGroup
	repeat := func(step func() error) {
		publishing.Go(func() {
			for first := true; ctx.Err() == nil && (first || time.Since(started) < d); first = false {
				if err := step(); err != nil {
					c.fail(err)
				}
			}
		})
	}
	topic := followedTopic
	paced := 0
	if c.load.Paced {
		topic = otherTopic
		repeat(func() error {
			paced++
			if err := c.publish(ctx, followedTopic); err != nil {
				return err
			}
			return c.awaitDelivery(ctx)
		})
	}
	all := make([]*caller, callers)
	for i := range all {
		all[i] = new(caller)
		repeat(func() error {
			began := time.Now()
			err := c.publish(ctx, topic)
			all[i].latencies = append(all[i].latencies, time.Since(began))
			return err
		})
	}
	publishing.Wait()
	if err := cmp.Or(c.awaitDelivery(ctx), context.Cause(ctx)); err != nil {
		return control.LoadReport{}, err
	}

	r := summary(started, all)
	r.Calls += paced
	r.Elapsed = time.Since(started)
	r.Deliveries = int(c.delivered.Load() - deliveredBefore)
	c.mu.Lock()
	defer c.mu.Unlock()
	slices.Sort(c.lags)
	r.LagP50 = stats.Quantile(c.lags, 0.50)
	r.LagP99 = stats.Quantile(c.lags, 0.99)
	c.lags = c.lags[:0]
	return r, nil
}
