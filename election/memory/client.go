package memory

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/election"
)

// A Client is one process's handle to a group. Its methods are safe for concurrent use.
//
// Operations execute atomically after the store's latency. A call fails if its context is done
// before the response arrives. A transaction then reports an unknown outcome, even if it never
// reached the store.
type Client struct {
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

var _ election.Election = (*Client)(nil)

// Open implements election.Store for the process that owns c. It returns c for c's own group, and
// otherwise a new Client that is partitioned and healed together with c. It ignores the Config.
func (c *Client) Open(group string, _ election.Config) election.Election {
	if group == c.name {
		return c
	}
	return c.store.newClient(group, c.link)
}

// ListGroups implements election.Store. It returns immediately, even if the store is unreachable.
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
// outcome, and the transaction reaches the store when release is called.
func (c *Client) HoldNext() (release func()) {
	c.store.mu.Lock()
	defer c.store.mu.Unlock()
	c.holding = true
	return func() {
		c.store.mu.Lock()
		defer c.store.mu.Unlock()
		held := c.held
		c.holding, c.held = false, nil
		for _, transaction := range held {
			transaction()
		}
	}
}

// Read implements election.Election.
func (c *Client) Read(ctx context.Context) (election.State, error) {
	var state election.State
	err := c.do(ctx, "read", false, func(g *group) error {
		state = c.store.state(g)
		return nil
	})
	if err != nil {
		return election.State{}, err
	}
	return state, nil
}

// Primary implements election.Election.
func (c *Client) Primary(ctx context.Context) (election.Member, uint64, error) {
	var primary election.Member
	var epoch uint64
	err := c.do(ctx, "primary", false, func(g *group) error {
		primary, epoch = g.primary, uint64(g.epoch)
		return nil
	})
	if err != nil {
		return election.Member{}, 0, err
	}
	return primary, epoch, nil
}

// Register implements election.Election.
func (c *Client) Register(
	ctx context.Context, replica election.Replica, displaces election.Member,
) (election.Registration, error) {
	if err := replica.Validate(); err != nil {
		return nil, err
	}
	r := &registration{client: c, replica: replica, lost: make(chan struct{})}
	for {
		// Read, then compare and swap, as the etcd implementation does.
		var seen *registration
		if err := c.do(ctx, "register", false, func(g *group) error {
			seen = g.registrations[replica.Name]
			if seen != nil && seen.replica.Member != replica.Member && seen.replica.Member != displaces {
				return &election.NameTakenError{Holder: seen.replica}
			}
			return nil
		}); err != nil {
			return nil, err
		}
		err := c.do(ctx, "register", true, func(g *group) error {
			if g.registrations[replica.Name] != seen {
				return errConflict
			}
			// The lease is not renewed until the caller receives the response.
			r.orphan = true
			r.put(g)
			return nil
		})
		if err == nil {
			break
		}
		if err != errConflict {
			return nil, err
		}
	}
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

// Create implements election.Election.
func (c *Client) Create(ctx context.Context, record election.Group, self election.Registration) (uint64, error) {
	r, err := c.checkRegistration(self)
	if err != nil {
		return 0, err
	}
	if err := record.Validate(); err != nil {
		return 0, err
	}
	var epoch uint64 // not a named result: a transaction delayed by HoldNext sets it after Create returns
	err = c.do(ctx, "create", true, func(g *group) error {
		switch {
		case !g.record.IsZero() && !strings.HasPrefix(record.Replaces+",", strconv.FormatUint(g.record.ID, 16)+","):
			return election.ErrExists
		case !g.record.IsZero() && !c.store.state(g).IsDown():
			return election.ErrAlive
		case !r.alive(g):
			return election.ErrNotRegistered
		}
		clear(g.inSync)
		g.record = record
		g.addInSync(r.replica)
		c.newEpoch(g, r.replica, 0)
		g.inSyncRevision = g.epoch
		epoch = uint64(g.epoch)
		return nil
	})
	if err != nil {
		return 0, err
	}
	return epoch, nil
}

// Elect implements election.Election.
func (c *Client) Elect(ctx context.Context, self election.Registration, seen uint64, keepFormer bool) (uint64, error) {
	r, err := c.checkRegistration(self)
	if err != nil {
		return 0, err
	}
	me := r.replica.Member
	// Read first, as the etcd implementation does. A failure at this stage has a known outcome.
	seenPrimary := func(g *group) error {
		switch {
		case g.epoch == 0 || uint64(g.epoch) != seen:
			return election.ErrElectionLost
		case g.primary == me:
			return election.ErrPrimary
		}
		return nil
	}
	if err := c.do(ctx, "elect", false, seenPrimary); err != nil {
		return 0, err
	}
	var epoch uint64
	err = c.do(ctx, "elect", true, func(g *group) error {
		if err := seenPrimary(g); err != nil {
			return err
		}
		switch {
		case g.record.ID == 0:
			return election.ErrElectionLost
		case !r.alive(g):
			return election.ErrNotRegistered
		case g.inSync[me.Name] != me && !r.replica.Is(g.inSync[me.Name]):
			return election.ErrNotInSync
		case g.inSync[me.Name] != me: // a recovered replica replaces its earlier incarnation only
			g.addInSync(r.replica)
		case !keepFormer:
			g.removeInSync(g.primary)
		}
		c.newEpoch(g, r.replica, 0)
		epoch = uint64(g.epoch)
		return nil
	})
	if err != nil {
		return 0, err
	}
	return epoch, nil
}

// newEpoch sets the primary and commits the transaction.
func (c *Client) newEpoch(g *group, primary election.Replica, first uint64) {
	g.primary, g.versions, g.first, g.epoch = primary.Member, primary.Versions, first, c.store.rev+1
	c.store.commit(g)
}

func (g *group) addInSync(r election.Replica) { g.inSync[r.Name], g.addresses[r.Name] = r.Member, r }

// removeInSync removes m from the in-sync set, but no other incarnation of its name.
func (g *group) removeInSync(m election.Member) {
	if g.inSync[m.Name] == m {
		delete(g.inSync, m.Name)
	}
}

func (g *group) checkRegistered(m election.Member) error {
	if r := g.registrations[m.Name]; r == nil || r.replica.Member != m {
		return election.ErrNotRegistered
	}
	return nil
}

// AddInSync implements election.Election.
func (c *Client) AddInSync(ctx context.Context, epoch uint64, m election.Member) error {
	return c.changeInSync(ctx, "add in sync", epoch, m,
		func(g *group) error { return g.checkRegistered(m) },
		func(g *group) { g.addInSync(g.registrations[m.Name].replica) },
	)
}

// RemoveInSync implements election.Election.
func (c *Client) RemoveInSync(ctx context.Context, epoch uint64, m election.Member) error {
	return c.changeInSync(ctx, "remove in sync", epoch, m,
		func(g *group) error {
			if g.primary == m {
				return election.ErrPrimary
			}
			return nil
		},
		func(g *group) { g.removeInSync(m) },
	)
}

// Handover implements election.Election.
func (c *Client) Handover(
	ctx context.Context, seen election.State, to election.Member, first uint64, removeFormer bool, raise election.Group,
) (uint64, error) {
	if err := seen.CheckHandover(to, first, raise); err != nil {
		return 0, err
	}
	var epoch uint64 // not a named result: a transaction delayed by HoldNext sets it after Handover returns
	err := c.do(ctx, "handover", true, func(g *group) error {
		switch {
		case uint64(g.epoch) != seen.Epoch:
			return election.ErrDeposed
		case g.inSyncRevision != seen.InSyncRevision:
			return election.ErrStaleView
		case g.checkRegistered(to) != nil:
			return election.ErrNotRegistered
		}
		if removeFormer {
			g.removeInSync(g.primary)
		}
		g.record = g.record.Raised(raise)
		g.inSyncRevision = c.store.rev + 1
		c.newEpoch(g, g.registrations[to.Name].replica, first)
		epoch = uint64(g.epoch)
		return nil
	})
	if err != nil {
		return 0, err
	}
	return epoch, nil
}

// SetForced implements election.Election.
func (c *Client) SetForced(ctx context.Context, seen election.State, forced bool) error {
	return c.do(ctx, "set forced", true, func(g *group) error {
		if g.record.IsZero() || uint64(g.epoch) != seen.Epoch || g.inSyncRevision != seen.InSyncRevision {
			return election.ErrStaleView
		}
		g.record.Forced = forced
		g.inSyncRevision = c.store.rev + 1
		c.store.commit(g)
		return nil
	})
}

// Skip implements election.Election.
func (c *Client) Skip(ctx context.Context, entry string, skip bool) error {
	if _, err := election.ParseEntryID(entry); err != nil {
		return err
	}
	return c.do(ctx, "skip", true, func(g *group) error {
		if skip {
			g.skipped[entry] = true
		} else {
			delete(g.skipped, entry)
		}
		c.store.commit(g)
		return nil
	})
}

// SetWatermark implements election.Election.
func (c *Client) SetWatermark(ctx context.Context, w election.Watermark) error {
	if err := w.Member.Validate(); err != nil {
		return err
	}
	return c.do(ctx, "set watermark", true, func(g *group) error {
		if g.inSync[w.Member.Name] != w.Member {
			return election.ErrNotInSync
		}
		g.watermark = w
		c.store.commit(g)
		return nil
	})
}

// SetShardMap implements election.Election.
func (c *Client) SetShardMap(ctx context.Context, m election.ShardMap) error {
	if err := m.Validate(); err != nil {
		return err
	}
	m = m.Clone()
	return c.do(ctx, "set shard map", true, func(g *group) error {
		if m.Version != g.shardMap.Version+1 {
			return election.ErrStaleView
		}
		g.shardMap = m
		c.store.commit(g)
		return nil
	})
}

// Repair implements election.Election.
func (c *Client) Repair(ctx context.Context, seen, want election.State) error {
	if err := seen.CheckRepair(want); err != nil {
		return err
	}
	return c.do(ctx, "repair", true, func(g *group) error {
		if uint64(g.epoch) != seen.Epoch || g.inSyncRevision != seen.InSyncRevision {
			return election.ErrStaleView
		}
		c.store.rev = max(c.store.rev, want.Revision)
		g.record, g.inSyncRevision = want.Group, c.store.rev+1
		g.primary, g.epoch, g.first, g.versions = want.Primary, int64(want.Epoch), want.FirstOrderNum, want.Versions
		clear(g.inSync)
		for _, m := range want.InSync {
			g.inSync[m.Name] = m
			if r, ok := want.Locate(m); ok {
				g.addresses[m.Name] = r
			}
		}
		if want.ShardMap.Version > seen.ShardMap.Version {
			g.shardMap = want.ShardMap.Clone()
		}
		clear(g.skipped)
		for _, entry := range want.Skipped {
			g.skipped[entry] = true
		}
		c.store.commit(g)
		return nil
	})
}

var errConflict = errors.New("concurrent modification")

// changeInSync reads and then writes, as the etcd implementation does. Comparing inSyncRevision
// prevents a delayed change from committing after a later one.
func (c *Client) changeInSync(
	ctx context.Context, op string, epoch uint64, m election.Member, decide func(*group) error, change func(*group),
) error {
	if err := m.Validate(); err != nil {
		return err
	}
	check := func(g *group) error {
		if g.epoch == 0 || uint64(g.epoch) != epoch {
			return election.ErrDeposed
		}
		return decide(g)
	}
	for {
		var seen int64
		if err := c.do(ctx, op, false, func(g *group) error {
			seen = g.inSyncRevision
			return check(g)
		}); err != nil {
			return err
		}
		err := c.do(ctx, op, true, func(g *group) error {
			if g.inSyncRevision != seen {
				return errConflict
			}
			if err := check(g); err != nil {
				return err
			}
			change(g)
			g.inSyncRevision = c.store.commit(g)
			return nil
		})
		if err != errConflict {
			return err
		}
	}
}

// Watch implements election.Election.
func (c *Client) Watch(ctx context.Context) <-chan election.State {
	s := c.store
	w := &watcher{client: c, out: make(chan election.State, 1)}
	if c.invalid() != nil {
		context.AfterFunc(ctx, func() { close(w.out) })
		return w.out
	}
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
		close(w.out)
	})
	return w.out
}

// checkRegistration verifies that self was created by this store for this group.
func (c *Client) checkRegistration(self election.Registration) (*registration, error) {
	r, ok := self.(*registration)
	if !ok || r.client.store != c.store || r.client.name != c.name {
		return nil, &election.InvalidError{Field: "registration", Reason: "belongs to another group"}
	}
	return r, nil
}

func (c *Client) invalid() error {
	if err := election.ValidName(c.name); err != nil {
		return &election.InvalidError{Field: "group", Reason: err.(*election.InvalidError).Reason}
	}
	return nil
}

func (c *Client) reachable() bool { return !c.link.partitioned && !c.store.down }

// do simulates a round trip that runs f in the store. It blocks while the store is unreachable. A
// transaction interrupted by ctx has an unknown outcome.
func (c *Client) do(ctx context.Context, op string, transaction bool, f func(*group) error) error {
	if err := c.invalid(); err != nil {
		return err
	}
	if err := ctx.Err(); err != nil {
		return fmt.Errorf("election: %s: %w", op, err)
	}
	failed := func(err error) error {
		if transaction {
			return &election.UnknownOutcomeError{Op: op, Err: err}
		}
		return fmt.Errorf("election: %s: %w", op, err)
	}
	var result error
	late := false // f is deferred until the test releases it
	if err := c.transmit(ctx, func() {
		if late = transaction && c.holding; late {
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
