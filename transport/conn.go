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
	cfg       config
	manual    bool          // the user installs the resolver and the interceptors separately
	calls     atomic.Uint64 // begun
	lifecycle *lifecycle
	client    *client.Client
	prober    grpcprobe.Prober
	work      sync.WaitGroup

	mu        sync.Mutex // guards what follows
	store     io.Closer
	guard     *storeguard.Store                 // nil until opened
	groups    map[groupClientKey]*client.Client // whose primaries this process has
	addresses addressPublisher
	redials   *redials // of all who share the store
}

func newGroupConn(opts ...Option) *groupConn {
	c := &groupConn{cfg: newConfig(opts), redials: new(redials)}
	c.prober.Warn = c.cfg.log.Warn
	c.lifecycle = newLifecycle(c.cfg.log)
	c.client = client.New(c.lifecycle.ctx, c.cfg.log, c.cfg.elapsed, metadataPrefix)
	c.cfg.monitor.client.Store(c)
	if err := errors.Join(c.cfg.errs...); err != nil {
		c.lifecycle.fail(err)
	}
	return c
}

// connect makes sure that this client serves conn, and waits until its replicas are known for the
// first time. Only ctx limits the wait.
func (c *groupConn) connect(ctx context.Context, conn *grpc.ClientConn) error {
	if ready, err := c.lifecycle.bind(conn); ready || err != nil {
		return err
	}
	if !c.lifecycle.isOpen() {
		conn.Connect() // has called open when it returns, unless the ClientConn is closed
		if conn.GetState() == connectivity.Shutdown {
			return statusClosing()
		}
		if c.manual && !c.lifecycle.isOpen() {
			c.lifecycle.fail(route.ErrNoResolver)
		}
	}
	// Diagnose the store while the call waits, so that the diagnosis cannot outlast its deadline.
	problem, delay := make(chan string, 1), time.Second
	if deadline, ok := ctx.Deadline(); ok {
		delay = min(delay, time.Until(deadline)/2)
	} else if c.cfg.timeout > 0 {
		delay = min(delay, c.cfg.timeout/2)
	}
	diagnosis := time.AfterFunc(delay, func() { problem <- c.diagnoseStore(ctx) })
	defer diagnosis.Stop()
	select {
	case <-c.lifecycle.ready:
	case <-c.lifecycle.ctx.Done():
	case <-ctx.Done():
		reason := "the store hasn't told who the replicas are"
		if !diagnosis.Stop() {
			reason += <-problem
		}
		return statusCanceled(ctx, false, reason)
	}
	return c.lifecycle.err()
}

// storeProblem says why the store hasn't, if it knows that at once.
func (c *groupConn) diagnoseStore(ctx context.Context) string {
	c.mu.Lock()
	guard := c.guard
	c.mu.Unlock()
	if guard == nil {
		return ""
	}
	p, ok := guard.Election.(diagnoser)
	if !ok {
		return ""
	}
	ctx, cancel := context.WithTimeout(ctx, closeTimeout)
	defer cancel()
	if err := p.Problem(ctx); err != nil {
		return ": " + err.Error()
	}
	return ""
}

// limited gives a call without a deadline the end of WithGiveUp. It isn't made a deadline, which
// servers would see.
func (c *groupConn) withDefaultTimeout(ctx context.Context) (context.Context, func()) {
	if _, ok := ctx.Deadline(); ok || c.cfg.timeout <= 0 {
		return ctx, func() {}
	}
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(c.cfg.timeout, func() { cancel(errDefaultTimeout) })
	return ctx, func() { timer.Stop(); cancel(nil) }
}

// routes is the client as gRPC's resolver and balancer see it.
func (c *groupConn) routes() *route.Client {
	return &route.Client{
		Group: func(target string) (string, error) {
			t, err := locator.Parse(route.Scheme, target)
			return t.Group, err
		},
		Open: c.open, OnBalanced: c.lifecycle.markReady, Close: c.close, Fail: c.lifecycle.fail,
		OnDisconnect: func(addr string, connect func()) { c.sharedRedials().handleDisconnect(addr, connect) },
		OnDial: func(name, addr string, err error) {
			if err == nil {
				c.sharedRedials().handleConnect(addr)
			}
			for _, cl := range c.clients() {
				cl.RecordDial(name, addr, err)
			}
		},
		OnReconnect: func(name string) {
			for _, cl := range c.clients() {
				cl.HandleReconnect(name)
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
		c.lifecycle.fail(err)
		return err
	}
	if err := c.lifecycle.open(); err != nil {
		return err
	}
	elect, use, err := c.cfg.openElection(t)
	if err != nil {
		err = fmt.Errorf("transport: %w", err)
		c.lifecycle.fail(err)
		return err
	}
	trusted := storeguard.New(elect)
	c.client.SetGuard(trusted)
	c.mu.Lock()
	c.store, c.guard, c.addresses.publish = use, trusted, publish
	if shared, ok := elect.(*store); ok {
		c.redials = &shared.redials
	}
	c.mu.Unlock()
	c.work.Go(func() { c.watchGroup(c.lifecycle.ctx, c.client, trusted) })
	if c.manual {
		c.work.Go(c.preventIdle)
	}
	return nil
}

// close ends the client with its ClientConn: calls in flight fail as gRPC's do, and no goroutine is
// left.
func (c *groupConn) close() {
	defer c.cfg.log.Flush(closeTimeout)
	c.drainOneWay()
	c.closeSession()
	c.mu.Lock()
	c.lifecycle.cancel(nil) // who begins to speak for a group sees that, or is waited for
	c.mu.Unlock()
	oneWayClients.CompareAndDelete(c.lifecycle.clientConn(), c)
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
func (c *groupConn) addWork() (done func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.lifecycle.ctx.Err() != nil {
		return func() {}
	}
	c.work.Add(1)
	return c.work.Done
}

// goodbye tells the primary that the session is over. It takes a round trip, and no longer than
// farewell.
func (c *groupConn) closeSession() {
	closed := c.client.CloseSession()
	if closed == nil {
		return
	}
	timer := time.NewTimer(closeTimeout)
	defer timer.Stop()
	select {
	case <-closed:
	case <-timer.C:
	}
}

// spokenFor is one session of a group, in the reign of its primary here.
type groupClientKey struct {
	epochCtx context.Context
	target   string
}

// speaksFor returns the source that speaks for a group which this process leads: until it doesn't.
func (c *groupConn) groupClient(d turn.EffectInfo, at client.Session) *client.Client {
	c.mu.Lock()
	defer c.mu.Unlock()
	key := groupClientKey{d.EpochCtx, d.SessionName}
	if groupClient := c.groups[key]; groupClient != nil {
		return groupClient
	}
	ctx, cancel := context.WithCancel(c.lifecycle.ctx)
	groupClient := client.NewGroupClient(ctx, c.cfg.log, c.cfg.elapsed, metadataPrefix, d.Epoch, at)
	if ctx.Err() != nil || c.guard == nil { // close doesn't wait for what begins now; or it was before open
		cancel()
		return groupClient
	}
	groupClient.SetGuard(c.guard)
	if c.groups == nil {
		c.groups = map[groupClientKey]*client.Client{}
	}
	c.groups[key] = groupClient
	context.AfterFunc(d.EpochCtx, func() {
		cancel()
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.groups, key)
	})
	trusted := c.guard
	c.work.Go(func() { c.watchGroup(ctx, groupClient, trusted) })
	return groupClient
}

// sources are all that call on the ClientConn.
func (c *groupConn) clients() []*client.Client {
	c.mu.Lock()
	defer c.mu.Unlock()
	all := []*client.Client{c.client}
	for _, groupClient := range c.groups {
		all = append(all, groupClient)
	}
	return all
}
