// Package memory is an election.Backend in memory, for tests in virtual time. It mimics etcd and
// lets a test inject failures at exact instants. The rules and the encoding are the production
// ones.
//
//	store := memory.NewStore()
//	e := store.Client("greeter") // one per process
//	e.Partition()                // the process cannot reach the store; its lease expires
//	e.Heal()                     // it registers again
//	store.SetDown(true)          // no process can reach the store; leases do not expire
//
// A Store starts no goroutines and makes no random decisions. If it is created in a
// testing/synctest bubble, its timers and channels belong to that bubble.
package memory

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
)

// An Option configures NewStore.
type Option func(*Store)

// TTL sets how long a registration survives after its client is partitioned. The default is
// election.DefaultTTL.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func TTL(ttl time.Duration) Option { return func(s *Store) { s.ttl = ttl } }

// Latency sets the one-way delay between a client and the store. An operation takes at least two
// delays and a watch notification takes one. The default is 0.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func Latency(oneWay time.Duration) Option { return func(s *Store) { s.SetLatency(oneWay) } }

// A Store simulates one etcd cluster. Its methods are safe for concurrent use.
type Store struct {
	ttl     time.Duration
	latency atomic.Int64 // nanoseconds

	mu         sync.Mutex // guards the fields below and those of group, registration, watcher and Client
	rev        int64      // incremented by every write
	leases     int64      // the number of leases granted; a Restore does not reset it
	down       bool
	groups     map[string]*group
	clients    []*Client
	linkChange chan struct{} // closed and replaced when reachability changes
}

// NewStore returns an empty store that is up.
func NewStore(opts ...Option) *Store {
	s := &Store{ttl: election.DefaultTTL, rev: 1, groups: map[string]*group{}, linkChange: make(chan struct{})}
	for _, opt := range opts {
		opt(s)
	}
	return s
}

// Client returns a new handle to a group, which can be partitioned independently of others.
func (s *Store) Client(group string) *Client { return s.newClient(group, new(link)) }

// Open implements election.Store. It is like Client, and ignores the Config.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (s *Store) Open(group string, _ election.Config) election.Election { return s.Client(group) }

// ListGroups implements election.Store. It returns immediately, even if the store is down.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (s *Store) ListGroups(context.Context) ([]string, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.DeleteFunc(slices.Sorted(maps.Keys(s.groups)), func(name string) bool {
		return s.contents(s.groups[name]).State().Group.IsZero()
	}), nil
}

func (s *Store) newClient(group string, l *link) *Client {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := &Client{store: s, name: group, link: l}
	c.Election = election.New(backend{c})
	s.clients = append(s.clients, c)
	return c
}

// SetDown starts or ends an outage of the whole store; no data is lost. During an outage,
// operations block and leases do not expire. Afterwards every lease restarts with its full TTL, as
// in etcd.
func (s *Store) SetDown(down bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.down == down {
		return
	}
	s.down = down
	s.handleLinkChange()
}

// SetLatency changes the one-way delay of later messages; see [Latency].
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (s *Store) SetLatency(oneWay time.Duration) { s.latency.Store(int64(oneWay)) }

// Revision returns the store's newest revision. That of a repaired group is higher.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (s *Store) Revision() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.rev
}

// State returns a group's current state immediately, even if the store is down.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (s *Store) State(group string) election.State {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.contents(s.group(group)).State()
}

// A Backup is a copy of a store's data, excluding registrations.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Backup struct {
	rev    int64
	groups map[string]*group
}

// Backup returns a copy of the store's current data.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (s *Store) Backup() *Backup {
	s.mu.Lock()
	defer s.mu.Unlock()
	return &Backup{rev: s.rev, groups: cloneGroups(s.groups)}
}

// Restore rolls the store's data and revision back to b, or empties the store if b is nil. All
// leases are dropped, and connected clients re-register immediately.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (s *Store) Restore(b *Backup) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if b == nil {
		b = &Backup{rev: 1}
	}
	watchers := map[string][]*watcher{}
	for name, g := range s.groups {
		for _, r := range g.registrations {
			r.stopTimer()
		}
		watchers[name] = g.watchers
	}
	s.rev = b.rev
	s.groups = cloneGroups(b.groups)
	for name, ws := range watchers {
		s.group(name).watchers = ws
	}
	s.handleLinkChange()
}

// Delete simulates the accidental deletion of a group's record or, if parts are given, of those
// parts: any of "id", "primary" and "insync". Registrations are kept and the revision advances.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (s *Store) Delete(name string, parts ...string) {
	if len(parts) == 0 {
		s.mu.Lock()
		defer s.mu.Unlock()
		g := s.group(name)
		g.record = record.Record{}
		g.written = 0
		s.commit(g)
		return
	}
	s.Tamper(name, func(state *election.State) {
		if slices.Contains(parts, "id") {
			state.Group = election.Group{}
			state.InSyncRevision = 0
		}
		if slices.Contains(parts, "primary") {
			state.Primary = election.Member{}
			state.Epoch = 0
			state.FirstOrderNum = 0
			state.Versions = ""
		}
		if slices.Contains(parts, "insync") {
			state.InSync = nil
		}
	})
}

// Tamper simulates an external write to a group's record and advances the revision. change may
// modify any field but Revision and Replicas. Tamper panics if the result is malformed.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (s *Store) Tamper(name string, change func(*election.State)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	g := s.group(name)
	state := s.contents(g).State()
	change(&state)
	state.Revision++
	updated, err := g.record.Update(s.rev, state)
	if err != nil {
		panic(err)
	}
	s.write(g, updated)
}

func cloneGroups(groups map[string]*group) map[string]*group {
	clones := map[string]*group{}
	for name, g := range groups {
		clone := newGroup()
		clone.record = g.record
		clone.written = g.written
		clones[name] = clone
	}
	return clones
}

// A group holds the stored data of one group.
type group struct {
	record        record.Record
	written       int64                    // the revision at which record was written, or 0
	registrations map[string]*registration // the live ones, by name
	watchers      []*watcher
}

func newGroup() *group { return &group{registrations: map[string]*registration{}} }

// lease returns the lease under which a name is registered, or 0.
func (g *group) lease(name string) int64 {
	if r := g.registrations[name]; r != nil {
		return r.lease
	}
	return 0
}

// group returns the named group's data, creating an empty entry if needed.
func (s *Store) group(name string) *group {
	g := s.groups[name]
	if g == nil {
		g = newGroup()
		s.groups[name] = g
	}
	return g
}

// version is the election.Contents.Version of this store.
type version struct {
	written int64
	leases  map[string]int64 // by name
}

func (s *Store) contents(g *group) election.Contents {
	v := version{g.written, map[string]int64{}}
	c := election.Contents{Revision: s.rev, Record: g.record, Version: v}
	for _, name := range slices.Sorted(maps.Keys(g.registrations)) {
		c.Replicas = append(c.Replicas, g.registrations[name].replica)
		v.leases[name] = g.lease(name)
	}
	return c
}

// write replaces the record of g.
func (s *Store) write(g *group, r record.Record) {
	g.record = r
	g.written = s.rev + 1
	s.commit(g)
}

// commit advances the revision and notifies the watchers of g.
func (s *Store) commit(g *group) {
	s.rev++
	s.notify(g)
}

func (s *Store) notify(g *group) {
	for _, w := range g.watchers {
		s.notifyWatcher(w, g)
	}
}

// handleLinkChange runs after a partition or outage starts or ends. It updates lease timers,
// re-registers connected clients and wakes blocked operations.
func (s *Store) handleLinkChange() {
	// Iterate in sorted order to stay deterministic.
	for _, name := range slices.Sorted(maps.Keys(s.groups)) {
		g := s.groups[name]
		for _, name := range slices.Sorted(maps.Keys(g.registrations)) {
			g.registrations[name].updateLeaseTimer()
		}
	}
	for _, c := range s.clients {
		if c.reachable() {
			for _, r := range slices.Clone(c.registrations) {
				r.reregister()
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(s.groups)) {
		s.notify(s.groups[name])
	}
	close(s.linkChange)
	s.linkChange = make(chan struct{})
}

// A watcher is the state of one Watch call.
type watcher struct {
	client *Client
	send   func(election.Contents)
	done   bool   // the context is done
	seq    uint64 // number of the last notification issued
	seen   uint64 // number of the last notification delivered
}

// notifyWatcher delivers g's current contents to w after the latency, if w is then reachable.
func (s *Store) notifyWatcher(w *watcher, g *group) {
	w.seq++
	seq := w.seq
	contents := s.contents(g)
	latency := time.Duration(s.latency.Load())
	if latency == 0 {
		w.deliver(seq, contents)
		return
	}
	time.AfterFunc(latency, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		w.deliver(seq, contents)
	})
}

func (w *watcher) deliver(seq uint64, contents election.Contents) {
	if w.done || seq <= w.seen || !w.client.reachable() {
		return // an unreachable watcher receives the latest state when it reconnects
	}
	w.seen = seq
	w.send(contents)
}

// A registration is live while it is in group.registrations, and otherwise expired, lost or closed.
type registration struct {
	client     *Client
	replica    election.Replica
	lease      int64 // changes with each put
	lost       chan struct{}
	err        error
	orphan     bool // no client renews the lease
	timer      *time.Timer
	generation int // incremented per timer, to detect stale callbacks
}

var _ election.Registration = (*registration)(nil)

func (r *registration) Replica() election.Replica { return r.replica }

func (r *registration) Lost() <-chan struct{} { return r.lost }

func (r *registration) Err() error {
	r.client.store.mu.Lock()
	defer r.client.store.mu.Unlock()
	return r.err
}

func (r *registration) Close(ctx context.Context) error {
	s := r.client.store
	s.mu.Lock()
	if errors.Is(r.err, election.ErrClosed) {
		s.mu.Unlock()
		return nil
	}
	r.lose(election.ErrClosed)
	r.orphan = true // if the revocation fails, the lease expires
	r.updateLeaseTimer()
	s.mu.Unlock()

	ctx, cancel := context.WithTimeout(ctx, s.ttl)
	defer cancel()
	if err := r.client.do(ctx, "", func(g *group) error {
		r.withdraw(g)
		return nil
	}); err != nil {
		return fmt.Errorf("election: close: lease not revoked and left to expire: %w", err)
	}
	return nil
}

func (r *registration) alive(g *group) bool { return g.registrations[r.replica.Name] == r }

// put registers r in g, replacing any registration of the same name. The replaced registration is
// marked as lost immediately if its client is reachable.
func (r *registration) put(g *group) {
	if old := g.registrations[r.replica.Name]; old != nil && old != r {
		old.stopTimer()
		delete(g.registrations, r.replica.Name)
		if old.client.reachable() {
			defer old.loseTo(r)
		}
	}
	r.client.store.leases++
	g.registrations[r.replica.Name] = r
	r.lease = r.client.store.leases
	r.updateLeaseTimer()
	r.client.store.commit(g)
}

// withdraw removes r from g, if present.
func (r *registration) withdraw(g *group) {
	r.stopTimer()
	if r.alive(g) {
		delete(g.registrations, r.replica.Name)
		r.client.store.commit(g)
	}
}

// reregister restores r after its lease has expired, or marks it lost if the name was taken.
func (r *registration) reregister() {
	if r.err != nil || r.orphan {
		return
	}
	g := r.client.store.group(r.client.name)
	switch holder := g.registrations[r.replica.Name]; {
	case holder == r:
	case holder == nil:
		r.put(g)
	default:
		r.loseTo(holder)
	}
}

func (r *registration) loseTo(holder *registration) {
	r.lose(&election.NameTakenError{Holder: holder.replica})
}

func (r *registration) lose(cause error) {
	if r.err == nil {
		r.err = cause
		close(r.lost)
	}
	r.client.registrations = slices.DeleteFunc(r.client.registrations, func(other *registration) bool {
		return other == r
	})
}

// updateLeaseTimer simulates the etcd lease of the registration r, without sending renewals. It
// runs the expiry timer only while r is in the store, the store is up, and no client renews r: r
// has none (orphan), or its client is cut off.
func (r *registration) updateLeaseTimer() {
	s := r.client.store
	g := s.group(r.client.name)
	isRenewed := !r.orphan && r.client.reachable()
	if !r.alive(g) || s.down || isRenewed {
		r.stopTimer()
		return
	}
	if r.timer != nil { // restarting it would extend the lease
		return
	}

	r.generation++
	generation := r.generation
	r.timer = time.AfterFunc(s.ttl, func() {
		s.mu.Lock()
		defer s.mu.Unlock()

		// The timer may have been stopped or replaced while this callback waited for the mutex.
		if r.timer != nil && r.generation == generation {
			r.withdraw(s.group(r.client.name))
		}
	})
}

func (r *registration) stopTimer() {
	if r.timer != nil {
		r.timer.Stop()
		r.timer = nil
	}
}
