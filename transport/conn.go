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

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/grpcprobe"
	"github.com/understudy-rpc/understudy/internal/locator"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/transport/internal/route"
)

// groupConn connects one ClientConn to a group and is closed with it. It is safe for concurrent
// use.
//
// It runs one goroutine that watches the store (replicas.go) and two per replica that receive and
// send on the session's stream (stream.go). Each streaming or one-way call in flight has another.
// close stops them and waits for them.
type groupConn struct {
	cfg       config
	manual    bool          // the user installs the resolver and the interceptors separately
	calls     atomic.Uint64 // calls started
	lifecycle *lifecycle
	client    *client.Client
	callee    atomic.Pointer[callee] // nil until a replica uses the connection
	prober    grpcprobe.Prober
	seeds     seedStore // unused without WithSeeds
	work      sync.WaitGroup

	mu        sync.Mutex // guards the fields below
	store     io.Closer
	guard     *storeguard.Store           // nil until opened
	groups    map[*client.Client]struct{} // clients for nested calls by primaries in this process
	overflows []*client.Client            // for calls that avoid a slow one; see overflow
	addresses addressPublisher
	redials   *redials // shared by all connections that share the store
}

func newGroupConn(opts ...Option) *groupConn {
	c := &groupConn{cfg: newConfig(opts), redials: new(redials), groups: map[*client.Client]struct{}{}}
	c.prober.Warn = c.cfg.log.Warn
	c.lifecycle = newLifecycle(c.cfg.log)
	if c.cfg.forwarding {
		c.lifecycle.ctx = client.WithForwarding(c.lifecycle.ctx)
	}
	c.client = client.New(c.lifecycle.ctx, c.cfg.log, c.cfg.elapsed, metadataPrefix)
	if err := errors.Join(c.cfg.errs...); err != nil {
		c.lifecycle.fail(err)
	}
	return c
}

// connect binds c to conn and waits for the first list of replicas. Only ctx limits the wait.
func (c *groupConn) connect(ctx context.Context, conn *grpc.ClientConn) error {
	if ready, err := c.lifecycle.bind(conn); ready || err != nil {
		return err
	}
	if !c.lifecycle.isOpen() {
		conn.Connect() // calls c.open synchronously, unless the ClientConn is closed
		if conn.GetState() == connectivity.Shutdown {
			return statusClosing()
		}
		if c.manual && !c.lifecycle.isOpen() {
			c.lifecycle.fail(route.ErrNoResolver)
		}
	}
	// Find out in the background why the store is unreachable, so that a call that times out can
	// report the cause without overrunning its deadline.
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
		reason := "the store has not returned the list of replicas"
		if !diagnosis.Stop() {
			reason += <-problem
		}
		return statusCanceled(ctx, false, reason)
	}
	return c.lifecycle.err()
}

// diagnoseStore returns the reason why the store is unreachable, or "" if it finds none quickly.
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

// withDefaultTimeout applies the default timeout to a call without a deadline. It uses
// cancellation, because a deadline would be sent to the server.
func (c *groupConn) withDefaultTimeout(ctx context.Context) (context.Context, func()) {
	if _, ok := ctx.Deadline(); ok || c.cfg.timeout <= 0 {
		return ctx, func() {}
	}
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(c.cfg.timeout, func() { cancel(errDefaultTimeout) })
	return ctx, func() { timer.Stop(); cancel(nil) }
}

// routes returns the callbacks for the resolver and the balancer.
func (c *groupConn) routes() *route.Client {
	return &route.Client{
		Open: c.open, Fail: c.lifecycle.fail,
		OnBalanced: func() {
			if c.addresses.hasReplicas.Load() {
				c.lifecycle.markReady()
			}
		},
		OnDisconnect: func(addr string, connect func()) { c.sharedRedials().handleDisconnect(addr, connect) },
		OnDial: func(name, addr string, err error) {
			c.seeds.recordDial(name, err)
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

// open starts to watch the group. publish passes the replicas' addresses to the ClientConn.
func (c *groupConn) open(target string, publish func([]route.Address) error) error {
	t, err := locator.Parse(route.Scheme, target)
	if err != nil {
		c.lifecycle.fail(err)
		return err
	}
	if err := c.lifecycle.open(); err != nil {
		return err
	}
	elect, use, err := c.openStore(t)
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

// openStore returns the source of the group's record. The Closer may be nil.
func (c *groupConn) openStore(t locator.Target) (election.Election, io.Closer, error) {
	if c.cfg.seeds == nil {
		return c.cfg.openElection(t)
	}
	c.seeds.c, c.seeds.group = c, t.Group
	return &store{Election: &c.seeds, watchers: map[chan election.State]struct{}{}}, nil, nil
}

// close fails the calls in flight as gRPC does, and waits for all goroutines.
func (c *groupConn) close() {
	defer c.cfg.log.Flush(closeTimeout)
	c.drainOneWay()
	c.closeSession()
	c.mu.Lock()
	c.lifecycle.cancel(nil) // cancel under mu, so that nothing is added to c.work after this point
	c.mu.Unlock()
	oneWayClients.CompareAndDelete(c.lifecycle.clientConn(), c)
	c.drainOneWay() // returns at once, unless an interceptor ignores the cancellation
	c.work.Wait()
	c.mu.Lock()
	store := c.store
	c.store = nil
	c.mu.Unlock()
	if store != nil {
		if err := store.Close(); err != nil {
			c.cfg.log.Warn("failed to close store client", "err", err)
		}
	}
}

// addWork makes close wait until done is called. Work that starts after close is not waited for.
func (c *groupConn) addWork() (done func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.lifecycle.ctx.Err() != nil {
		return func() {}
	}
	c.work.Add(1)
	return c.work.Done
}

// closeSession waits until the backups hold the acknowledged calls, and then ends the session.
func (c *groupConn) closeSession() {
	if !c.client.AwaitStable(closeStableTimeout) {
		c.cfg.log.Warn("closed connection before backups confirmed its calls")
	}
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	for _, cl := range c.ownClients() {
		if closed := cl.CloseSession(); closed != nil {
			select {
			case <-closed:
			case <-ctx.Done():
			}
		}
	}
}

// clients returns all clients that use the ClientConn.
func (c *groupConn) clients() []*client.Client {
	c.mu.Lock()
	defer c.mu.Unlock()
	all := append([]*client.Client{c.client}, c.overflows...)
	for groupClient := range c.groups {
		all = append(all, groupClient)
	}
	return all
}
