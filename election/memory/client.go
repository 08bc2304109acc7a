package memory

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/election"
)

// A Client is one process's handle to a group. Its methods are safe for concurrent use.
//
// Operations execute atomically after the store's latency. A call fails if its context is done
// before the response arrives. A transaction then reports an unknown outcome, even if it never
// reached the store.
type Client struct {
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	election.Election

	store *Store
	name  string
	link  *link // shared with the clients that Open returns

	// Guarded by store.mu:
	registrations []*registration // neither lost nor closed
	holding       bool            // set by HoldNext: delay the next transaction
	held          []func()        // transactions delayed by HoldNext
}

// A link is one process's connection to the store.
type link struct {
	partitioned bool // guarded by Store.mu
}

// Open implements election.Store for the process that owns c. It returns c for c's own group, and
// otherwise a new Client that is partitioned and healed together with c. It ignores the Config.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (c *Client) Open(group string, _ election.Config) election.Election {
	if group == c.name {
		return c
	}
	return c.store.newClient(group, c.link)
}

// ListGroups implements election.Store. It returns immediately, even if the store is unreachable.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (c *Client) ListGroups(ctx context.Context) ([]string, error) { return c.store.ListGroups(ctx) }

// Partition disconnects the client from the store. Operations block until Heal or until their
// context is done, watches stall, and registrations expire after their TTL.
func (c *Client) Partition() { c.setPartitioned(true) }

// Heal ends a partition. Expired registrations are restored immediately, or lost if their name was
// taken.
func (c *Client) Heal() { c.setPartitioned(false) }

func (c *Client) setPartitioned(partitioned bool) {
	c.store.mu.Lock()
	defer c.store.mu.Unlock()
	if c.link.partitioned != partitioned {
		c.link.partitioned = partitioned
		c.store.handleLinkChange()
	}
}

// HoldNext delays the client's next transaction. Its caller immediately receives an unknown
// outcome, and the transaction reaches the store when resume is called.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (c *Client) HoldNext() (resume func()) {
	c.store.mu.Lock()
	defer c.store.mu.Unlock()
	c.holding = true
	return func() {
		c.store.mu.Lock()
		defer c.store.mu.Unlock()
		held := c.held
		c.holding = false
		c.held = nil
		for _, transaction := range held {
			transaction()
		}
	}
}

// backend implements election.Backend for a Client.
type backend struct{ c *Client }

func (b backend) Load(ctx context.Context, _ bool) (election.Contents, error) {
	var contents election.Contents
	err := b.c.do(ctx, "", func(g *group) error {
		contents = b.c.store.contents(g)
		return nil
	})
	return contents, err
}

// Commit implements election.Backend. It writes the record, or returns ErrConflict if the record or
// one of the registrations in c.Unchanged has changed since c.Base was read.
func (b backend) Commit(ctx context.Context, c election.Commit) error {
	base := c.Base.Version.(version)
	var written int64
	err := b.c.do(ctx, c.Op, func(g *group) error {
		if g.written != base.written || g.record.Encoded() != c.Base.Record.Encoded() ||
			slices.ContainsFunc(c.Unchanged, func(name string) bool { return g.lease(name) != base.leases[name] }) {
			return election.ErrConflict
		}
		b.c.store.write(g, c.Record)
		written = g.written
		return nil
	})

	if err == nil && c.OnCommit != nil {
		c.OnCommit(version{written, base.leases})
	}
	return err
}

func (b backend) IsRegistered(c election.Contents, self election.Registration) (bool, error) {
	r, ok := self.(*registration)
	if !ok || r.client.store != b.c.store || r.client.name != b.c.name {
		return false, &election.InvalidError{Field: "registration", Reason: "belongs to another group"}
	}
	b.c.store.mu.Lock()
	defer b.c.store.mu.Unlock()
	return c.Version.(version).leases[r.replica.Name] == r.lease, nil
}

// Register implements election.Backend. It registers replica under its name, which must be free, or
// held by the same incarnation or by displaces. Each c.do simulates one request to the store.
func (b backend) Register(
	ctx context.Context, replica election.Replica, displaces election.Member,
) (election.Registration, error) {
	c := b.c
	r := &registration{client: c, replica: replica, lost: make(chan struct{})}
	for {
		// Read, then compare and swap, as the etcd implementation does.
		var seen *registration
		if err := c.do(ctx, "", func(g *group) error {
			seen = g.registrations[replica.Name]
			if seen != nil && !replica.MayDisplace(seen.replica.Member, displaces) {
				return &election.NameTakenError{Holder: seen.replica}
			}
			return nil
		}); err != nil {
			return nil, err
		}
		err := c.do(ctx, "register", func(g *group) error {
			if g.registrations[replica.Name] != seen {
				return election.ErrConflict
			}
			// If the response is lost, nobody renews the lease, and it must expire. Until the
			// response arrives, the registration is therefore an orphan.
			r.orphan = true
			r.put(g)
			return nil
		})
		if err == nil {
			break
		}
		if !errors.Is(err, election.ErrConflict) {
			return nil, err
		}
	}

	// The client renews the lease from now on. If the response was slow, the lease may have expired
	// already, and reregister restores it.
	c.store.mu.Lock()
	defer c.store.mu.Unlock()
	r.orphan = false
	c.registrations = append(c.registrations, r)
	r.updateLeaseTimer()
	if c.reachable() {
		r.reregister()
	}
	return r, nil
}

func (b backend) Watch(ctx context.Context, send func(election.Contents), done func()) {
	c := b.c
	s := b.c.store
	if c.invalid() != nil {
		context.AfterFunc(ctx, done)
		return
	}
	w := &watcher{client: c, send: send}
	s.mu.Lock()
	defer s.mu.Unlock()
	g := s.group(c.name)
	g.watchers = append(g.watchers, w)
	s.notifyWatcher(w, g)
	context.AfterFunc(ctx, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		g := s.group(c.name) // a Restore may have replaced it
		g.watchers = slices.DeleteFunc(g.watchers, func(other *watcher) bool { return other == w })
		w.done = true
		done()
	})
}

func (c *Client) invalid() error {
	if invalid, ok := errors.AsType[*election.InvalidError](election.ValidName(c.name)); ok {
		return &election.InvalidError{Field: "group", Reason: invalid.Reason}
	}
	return nil
}

func (c *Client) reachable() bool { return !c.link.partitioned && !c.store.down }

// do simulates a round trip that runs f in the store. It blocks while the store is unreachable.
// transaction names a write, and is empty for a read. A write that ctx interrupts has an unknown
// outcome.
func (c *Client) do(ctx context.Context, transaction string, f func(*group) error) error {
	if err := cmp.Or(c.invalid(), ctx.Err()); err != nil {
		return err
	}
	failed := func(err error) error {
		if transaction != "" {
			return &election.UnknownOutcomeError{Op: transaction, Err: err}
		}
		return err
	}
	var result error
	late := false // f is deferred until the test resumes it
	if err := c.transmit(ctx, func() {
		late = transaction != "" && c.holding
		if late {
			c.holding = false
			c.held = append(c.held, func() { _ = f(c.store.group(c.name)) })
			return
		}
		result = f(c.store.group(c.name))
	}); err != nil {
		return failed(err)
	}
	if late {
		return failed(context.DeadlineExceeded)
	}
	if err := c.transmit(ctx, func() {}); err != nil {
		return failed(err)
	}
	return result
}

// transmit waits for the one-way latency and for the store to be reachable, then calls deliver with
// store.mu held. It fails only if ctx is done.
func (c *Client) transmit(ctx context.Context, deliver func()) error {
	if latency := time.Duration(c.store.latency.Load()); latency > 0 {
		timer := time.NewTimer(latency)
		defer timer.Stop()
		select {
		case <-timer.C:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	for {
		linkChange, ok := c.tryDeliver(deliver)
		if ok {
			return nil
		}
		select {
		case <-linkChange:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// tryDeliver calls deliver if the store is reachable. Otherwise it returns a channel that is closed
// when reachability may have changed.
func (c *Client) tryDeliver(deliver func()) (linkChange <-chan struct{}, ok bool) {
	c.store.mu.Lock()
	defer c.store.mu.Unlock()
	if !c.reachable() {
		return c.store.linkChange, false
	}
	deliver()
	return nil, true
}
