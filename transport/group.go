package transport

import (
	"context"
	"fmt"
	"io"
	"sync"
	"sync/atomic"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/storeguard"
)

// groupConn is the part of a serviceConn that belongs to one group. It watches the group's record
// once the group is in the shard map, connects to the replicas at its first use, and opens a
// session for its first call.
type groupConn struct {
	*serviceConn
	id     int    // identifies the group in package route
	name   string // for the home group, set when the resolver is built
	ctx    context.Context
	cancel context.CancelFunc // nil for the home group, which is closed only with the ClientConn
	client *client.Client
	callee atomic.Pointer[callee] // nil until a replica uses the connection
	seeds  seedStore              // unused without WithSeeds

	watch      func() // connects to the store once, without blocking
	start      func() // like watch, but also connects to the replicas
	startErr   error
	called     chan struct{} // closed when a call needs this process's session, rather than a calling group's
	markCalled func()

	began, ended atomic.Int64   // count the calls, for closeWhenIdle
	watchers     sync.WaitGroup // the goroutines that read the store

	// Guarded by serviceConn.mu.
	store     io.Closer
	guard     *storeguard.Store           // nil until watch is called
	groups    map[*client.Client]struct{} // clients for nested calls by primaries in this process
	overflows []*client.Client            // for calls that avoid a slow one; see overflow
	redials   *redials                    // shared by all connections that share the store
}

// homeID is the ID of serviceConn.home.
const homeID = 0

// addGroup returns a connection that has not been started. The caller must hold c.mu.
func (c *serviceConn) addGroup() *groupConn {
	g := &groupConn{serviceConn: c, id: c.nextID, called: make(chan struct{}), redials: new(redials),
		groups: map[*client.Client]struct{}{}}
	g.ctx = c.lifecycle.ctx
	if g.id != homeID {
		g.ctx, g.cancel = context.WithCancel(g.ctx)
	}
	g.client = client.New(g.ctx, c.cfg.log, c.cfg.elapsed, metadataPrefix)
	g.markCalled = sync.OnceFunc(func() { close(g.called) })
	g.watch = sync.OnceFunc(func() {
		if err := g.watchStore(); err != nil {
			g.startErr = fmt.Errorf("transport: %w", err)
			c.lifecycle.fail(g.startErr)
		}
	})
	g.start = sync.OnceFunc(func() {
		g.watch()
		c.mu.Lock()
		defer c.mu.Unlock()
		g.startClient(g.ctx, g.client)
	})
	c.open[g.id] = g
	c.nextID++
	return g
}

// wasCalled reports whether markCalled has been called.
func (c *groupConn) wasCalled() bool {
	select {
	case <-c.called:
		return true
	default:
		return false
	}
}

// watchStore opens the group's record. It keeps the latest record of a shard in c.guard, so that
// the shard can be used for the first time while the store is down.
func (c *groupConn) watchStore() error {
	elect, use, err := c.openStore()
	if err != nil {
		return err
	}
	c.mu.Lock()
	c.store = use
	c.guard = storeguard.New(elect)
	if shared, ok := elect.(*store); ok {
		c.redials = &shared.redials
	}
	if c != c.home && c.ctx.Err() == nil {
		views := c.guard.Watch(c.ctx)
		c.watchers.Add(1)
		c.work.Go(func() {
			defer c.watchers.Done()
			for range views {
			}
		})
	}
	c.mu.Unlock()
	if c.ctx.Err() != nil { // close may have missed the store
		c.closeStore()
	}
	return nil
}

// storeGuard returns the guard of the group's record, or nil until watch is called.
func (c *groupConn) storeGuard() *storeguard.Store {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.guard
}

// acceptedRecord returns the latest record that the guard has accepted, or zero if there is none.
// The caller must not modify it.
func (c *groupConn) acceptedRecord() (view election.State) {
	if guard := c.storeGuard(); guard != nil {
		view, _ = guard.Latest()
	}
	return view
}

// openStore returns the source of the group's record. The Closer may be nil.
func (c *groupConn) openStore() (election.Election, io.Closer, error) {
	if c.cfg.seeds != nil {
		c.seeds.c = c
		return &store{Election: &c.seeds, watchers: map[chan election.State]struct{}{}}, nil, nil
	}
	c.mu.Lock()
	t := c.target
	c.mu.Unlock()
	t.Group = c.name
	return c.cfg.openElection(t)
}

func (c *groupConn) closeStore() {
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

// closeSession waits until the backups hold the acknowledged calls, and then ends the session.
func (c *groupConn) closeSession() {
	if !c.client.AwaitStable(closeStableTimeout) {
		c.cfg.log.Warn("closed connection before backups confirmed its calls; " +
			"if the primary has failed too, verify the last writes")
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

// clients returns all clients of the group.
func (c *groupConn) clients() []*client.Client {
	c.mu.Lock()
	defer c.mu.Unlock()
	all := append([]*client.Client{c.client}, c.overflows...)
	for groupClient := range c.groups {
		all = append(all, groupClient)
	}
	return all
}
