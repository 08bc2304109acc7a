package transport

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/grpcprobe"
	"github.com/understudy-rpc/understudy/internal/locator"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/transport/internal/route"
)

// client is the source's side of the multicast connection to one group. It serves one ClientConn,
// and ends with it. Its methods may run concurrently.
//
// Its goroutines are one that follows the election (replicas.go), and for each replica one that
// keeps a stream and reads it (stream.go), with a second one that sends while the stream is open.
// close stops them all, and waits. Only one-way calls in flight have a goroutine each.
type groupConn struct {
	cfg    config
	manual bool          // the user installs the resolver and the interceptors separately
	calls  atomic.Uint64 // begun
	life   *lifecycle
	source *client.Source
	prober grpcprobe.Prober
	work   sync.WaitGroup

	mu      sync.Mutex // guards what follows
	store   io.Closer
	trust   *storeguard.Store            // nil until opened
	groups  map[spokenFor]*client.Source // whose primaries this process has
	listing listing
	redials *redials // of all who share the store
}

func newClient(opts ...Option) *groupConn {
	c := &groupConn{cfg: newConfig(opts), redials: new(redials)}
	c.prober.Warn = c.cfg.log.Warn
	c.life = newLifecycle(c.cfg.log)
	c.source = client.New(c.life.ctx, c.cfg.log, c.cfg.elapsed, prefix)
	c.cfg.monitor.client.Store(c)
	if err := errors.Join(c.cfg.wrong...); err != nil {
		c.life.fail(err)
	}
	return c
}

// connect makes sure that this client serves conn, and waits until its replicas are known for the
// first time. Only ctx limits the wait.
func (c *groupConn) connect(ctx context.Context, conn *grpc.ClientConn) error {
	if ready, err := c.life.serve(conn); ready || err != nil {
		return err
	}
	if !c.life.isOpen() {
		conn.Connect() // has called open when it returns, unless the ClientConn is closed
		if conn.GetState() == connectivity.Shutdown {
			return statusClosing()
		}
		if c.manual && !c.life.isOpen() {
			c.life.fail(route.ErrNoResolver)
		}
	}
	// Diagnose the store while the call waits, so that the diagnosis cannot outlast its deadline.
	problem, delay := make(chan string, 1), time.Second
	if deadline, ok := ctx.Deadline(); ok {
		delay = min(delay, time.Until(deadline)/2)
	} else if c.cfg.giveUp > 0 {
		delay = min(delay, c.cfg.giveUp/2)
	}
	diagnosis := time.AfterFunc(delay, func() { problem <- c.storeProblem(ctx) })
	defer diagnosis.Stop()
	select {
	case <-c.life.ready:
	case <-c.life.ctx.Done():
	case <-ctx.Done():
		why := "the store hasn't told who the replicas are"
		if !diagnosis.Stop() {
			why += <-problem
		}
		return statusEnded(ctx, false, why)
	}
	return c.life.ended()
}

// storeProblem says why the store hasn't, if it knows that at once.
func (c *groupConn) storeProblem(ctx context.Context) string {
	c.mu.Lock()
	trust := c.trust
	c.mu.Unlock()
	if trust == nil {
		return ""
	}
	p, ok := trust.Election.(problematic)
	if !ok {
		return ""
	}
	ctx, cancel := context.WithTimeout(ctx, farewell)
	defer cancel()
	if err := p.Problem(ctx); err != nil {
		return ": " + err.Error()
	}
	return ""
}

// limited gives a call without a deadline the end of WithGiveUp. It isn't made a deadline, which
// servers would see.
func (c *groupConn) limited(ctx context.Context) (context.Context, func()) {
	if _, ok := ctx.Deadline(); ok || c.cfg.giveUp <= 0 {
		return ctx, func() {}
	}
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(c.cfg.giveUp, func() { cancel(errGaveUp) })
	return ctx, func() { timer.Stop(); cancel(nil) }
}

// routes is the client as gRPC's resolver and balancer see it.
func (c *groupConn) routes() *route.Client {
	return &route.Client{
		Group: func(target string) (string, error) {
			t, err := locator.Parse(route.Scheme, target)
			return t.Group, err
		},
		Open: c.open, Balanced: c.life.balanced, Close: c.close, Fail: c.life.fail,
		Lost: func(addr string, connect func()) { c.sharedRedials().lost(addr, connect) },
		Reached: func(name, addr string, err error) {
			if err == nil {
				c.sharedRedials().reached(addr)
			}
			for _, src := range c.sources() {
				src.Reached(name, addr, err)
			}
		},
		Reconnected: func(name string) {
			for _, src := range c.sources() {
				src.Reconnected(name)
			}
		},
	}
}

func (c *groupConn) sharedRedials() *redials {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.redials
}

// open starts the client. publish gives the replicas to the ClientConn.
func (c *groupConn) open(target string, publish func([]route.Address) error) error {
	t, err := locator.Parse(route.Scheme, target)
	if err != nil {
		c.life.fail(err)
		return err
	}
	if err := c.life.open(); err != nil {
		return err
	}
	elect, use, err := c.cfg.elect(t)
	if err != nil {
		err = fmt.Errorf("transport: %w", err)
		c.life.fail(err)
		return err
	}
	trusted := storeguard.New(elect)
	c.source.Trust(trusted)
	c.mu.Lock()
	c.store, c.trust, c.listing.publish = use, trusted, publish
	if shared, ok := elect.(*store); ok {
		c.redials = &shared.redials
	}
	c.mu.Unlock()
	c.work.Go(func() { c.follow(c.life.ctx, c.source, trusted) })
	if c.manual {
		c.work.Go(c.preventIdle)
	}
	return nil
}

// close ends the client with its ClientConn: calls in flight fail as gRPC's do, and no goroutine is
// left.
func (c *groupConn) close() {
	defer c.cfg.log.Flush(farewell)
	c.drainOneWay()
	c.goodbye()
	c.mu.Lock()
	c.life.cancel(nil) // who begins to speak for a group sees that, or is waited for
	c.mu.Unlock()
	oneWayClients.CompareAndDelete(c.life.clientConn(), c)
	c.drainOneWay() // they end at once now, unless an interceptor doesn't
	c.work.Wait()
	c.mu.Lock()
	store := c.store
	c.store = nil
	c.mu.Unlock()
	if store != nil {
		if err := store.Close(); err != nil {
			c.cfg.log.Warn("closing the store's client", "err", err)
		}
	}
}

// works says that something goes on for which close waits, until over is called. What begins later
// ends by itself.
func (c *groupConn) works() (over func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.life.ctx.Err() != nil {
		return func() {}
	}
	c.work.Add(1)
	return c.work.Done
}

// goodbye tells the primary that the session is over. It takes a round trip, and no longer than
// farewell.
func (c *groupConn) goodbye() {
	gone := c.source.Goodbye()
	if gone == nil {
		return
	}
	timer := time.NewTimer(farewell)
	defer timer.Stop()
	select {
	case <-gone:
	case <-timer.C:
	}
}

// spokenFor is one session of a group, in the reign of its primary here.
type spokenFor struct {
	reign context.Context
	on    string
}

// speaksFor returns the source that speaks for a group which this process leads: until it doesn't.
func (c *groupConn) speaksFor(d turn.Doing, at client.Session) *client.Source {
	c.mu.Lock()
	defer c.mu.Unlock()
	key := spokenFor{d.Reign, d.On}
	if speaker := c.groups[key]; speaker != nil {
		return speaker
	}
	ctx, cancel := context.WithCancel(c.life.ctx)
	speaker := client.NewSpeaker(ctx, c.cfg.log, c.cfg.elapsed, prefix, d.Epoch, at)
	if ctx.Err() != nil || c.trust == nil { // close doesn't wait for what begins now; or it was before open
		cancel()
		return speaker
	}
	speaker.Trust(c.trust)
	if c.groups == nil {
		c.groups = map[spokenFor]*client.Source{}
	}
	c.groups[key] = speaker
	context.AfterFunc(d.Reign, func() {
		cancel()
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.groups, key)
	})
	trusted := c.trust
	c.work.Go(func() { c.follow(ctx, speaker, trusted) })
	return speaker
}

// sources are all that call on the ClientConn.
func (c *groupConn) sources() []*client.Source {
	c.mu.Lock()
	defer c.mu.Unlock()
	all := []*client.Source{c.source}
	for _, speaker := range c.groups {
		all = append(all, speaker)
	}
	return all
}
