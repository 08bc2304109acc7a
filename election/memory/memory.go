// Package memory implements election.Election in memory, for tests in virtual time. It mimics etcd
// and lets a test inject failures at exact instants.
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
	"cmp"
	"context"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/election"
)

// An Option configures NewStore.
type Option func(*Store)

// TTL sets how long a registration survives after its client is partitioned. The default is
// election.DefaultTTL.
func TTL(ttl time.Duration) Option { return func(s *Store) { s.ttl = ttl } }

// Latency sets the one-way delay between a client and the store. An operation takes at least two
// delays and a watch notification takes one. The default is 0.
func Latency(oneWay time.Duration) Option { return func(s *Store) { s.SetLatency(oneWay) } }

// A Store simulates one etcd cluster. Its methods are safe for concurrent use.
type Store struct {
	ttl     time.Duration
	latency atomic.Int64 // nanoseconds

	mu         sync.Mutex // guards the fields below and those of group, registration, watcher and Client
	rev        int64      // incremented by every write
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
func (s *Store) Open(group string, _ election.Config) election.Election { return s.Client(group) }

// ListGroups implements election.Store. It returns immediately, even if the store is down.
func (s *Store) ListGroups(context.Context) ([]string, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.DeleteFunc(slices.Sorted(maps.Keys(s.groups)), func(name string) bool {
		return s.groups[name].record.IsZero()
	}), nil
}

func (s *Store) newClient(group string, l *link) *Client {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := &Client{store: s, name: group, link: l}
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
func (s *Store) SetLatency(oneWay time.Duration) { s.latency.Store(int64(oneWay)) }

// Revision returns the newest revision.
func (s *Store) Revision() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.rev
}

// State returns a group's current state immediately, even if the store is down.
func (s *Store) State(group string) election.State {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.state(s.group(group))
}

// A Backup is a copy of a store's data, excluding registrations.
type Backup struct {
	rev    int64
	groups map[string]*group
}

// Backup returns a copy of the store's current data.
func (s *Store) Backup() *Backup {
	s.mu.Lock()
	defer s.mu.Unlock()
	return &Backup{rev: s.rev, groups: cloneGroups(s.groups)}
}

// Restore rolls the store's data and revision back to b, or empties the store if b is nil. All
// leases are dropped, and connected clients re-register immediately.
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
	s.rev, s.groups = b.rev, cloneGroups(b.groups)
	for name, ws := range watchers {
		s.group(name).watchers = ws
	}
	s.handleLinkChange()
}

// Delete simulates the accidental deletion of a group's keys: any of "id", "primary" and "insync",
// or all three by default. Registrations are kept and the revision advances.
func (s *Store) Delete(name string, keys ...string) {
	gone := func(key string) bool { return len(keys) == 0 || slices.Contains(keys, key) }
	s.Tamper(name, func(state *election.State) {
		if gone("id") {
			state.Group, state.InSyncRevision = election.Group{}, 0
		}
		if gone("primary") {
			state.Primary, state.Epoch = election.Member{}, 0
		}
		if gone("insync") {
			state.InSync = nil
		}
	})
}

// Tamper simulates an external write to a group's keys and advances the revision. change may modify
// Group, Primary, Epoch, FirstOrderNum, Versions, InSyncRevision and InSync.
func (s *Store) Tamper(name string, change func(*election.State)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	g := s.group(name)
	state := s.state(g)
	change(&state)
	g.record, g.primary, g.epoch = state.Group, state.Primary, int64(state.Epoch)
	g.first, g.versions, g.inSyncRevision = state.FirstOrderNum, state.Versions, state.InSyncRevision
	clear(g.inSync)
	for _, m := range state.InSync {
		g.inSync[m.Name] = m
	}
	s.commit(g)
}

func cloneGroups(groups map[string]*group) map[string]*group {
	clones := map[string]*group{}
	for name, g := range groups {
		clone := newGroup()
		clone.record, clone.inSyncRevision = g.record, g.inSyncRevision
		clone.primary, clone.epoch, clone.first = g.primary, g.epoch, g.first
		clone.versions, clone.skipped, clone.watermark = g.versions, maps.Clone(g.skipped), g.watermark
		clone.shardMap = g.shardMap
		for _, m := range g.inSync {
			clone.inSync[m.Name] = m
		}
		clone.addresses = maps.Clone(g.addresses)
		clones[name] = clone
	}
	return clones
}

// A group holds the stored data of one group.
type group struct {
	record         election.Group
	inSyncRevision int64 // ModRevision of `id`: see election.Election.AddInSync
	primary        election.Member
	epoch          int64
	first          uint64 // election.State.FirstOrderNum
	versions       string
	skipped        map[string]bool
	inSync         map[string]election.Member
	addresses      map[string]election.Replica // the registration with which each name last became in sync
	// registrations holds the live registrations by name.
	registrations map[string]*registration
	watchers      []*watcher
	watermark     election.Watermark
	shardMap      election.ShardMap // never modified in place
}

func newGroup() *group {
	return &group{inSync: map[string]election.Member{}, registrations: map[string]*registration{},
		skipped: map[string]bool{}, addresses: map[string]election.Replica{}}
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

func (s *Store) state(g *group) election.State {
	state := election.State{Revision: s.rev, Group: g.record, Primary: g.primary, Epoch: uint64(g.epoch),
		FirstOrderNum: g.first, Versions: g.versions, InSyncRevision: g.inSyncRevision,
		Skipped: slices.Sorted(maps.Keys(g.skipped)), Watermark: g.watermark, ShardMap: g.shardMap.Clone()}
	for _, m := range g.inSync {
		state.InSync = append(state.InSync, m)
	}
	for _, r := range g.registrations {
		state.Replicas = append(state.Replicas, r.replica)
	}
	slices.SortFunc(state.InSync, func(a, b election.Member) int { return cmp.Compare(a.Name, b.Name) })
	slices.SortFunc(state.Replicas, func(a, b election.Replica) int { return cmp.Compare(a.Name, b.Name) })
	for _, m := range state.InSync {
		if last := g.addresses[m.Name]; last.Member == m && g.checkRegistered(m) != nil {
			state.Unregistered = append(state.Unregistered, last)
		}
	}
	return state
}

// commit advances and returns the revision, and notifies the watchers of g.
func (s *Store) commit(g *group) int64 {
	s.rev++
	s.notify(g)
	return s.rev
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
	out    chan election.State // buffers the latest State
	sent   *election.State     // last State sent
	done   bool                // out is closed
	seq    uint64              // number of the last notification issued
	seen   uint64              // number of the last notification delivered
}

// notifyWatcher delivers g's current state to w after the latency, if w is then reachable.
func (s *Store) notifyWatcher(w *watcher, g *group) {
	w.seq++
	seq, state := w.seq, s.state(g)
	latency := time.Duration(s.latency.Load())
	if latency == 0 {
		w.deliver(seq, state)
		return
	}
	time.AfterFunc(latency, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		w.deliver(seq, state)
	})
}

func (w *watcher) deliver(seq uint64, state election.State) {
	if w.done || seq <= w.seen || !w.client.reachable() {
		return // an unreachable watcher receives the latest state when it reconnects
	}
	w.seen = seq
	if w.sent != nil {
		same := state
		same.Revision = w.sent.Revision
		if reflect.DeepEqual(same, *w.sent) {
			return
		}
	}
	select {
	case <-w.out: // drop the outdated State
	default:
	}
	w.sent = &state
	state.InSync, state.Replicas = slices.Clone(state.InSync), slices.Clone(state.Replicas) // the receiver owns them
	state.Skipped, state.Unregistered = slices.Clone(state.Skipped), slices.Clone(state.Unregistered)
	state.ShardMap = state.ShardMap.Clone()
	w.out <- state
}

// A registration is live while it is in group.registrations, and otherwise expired, lost or closed.
type registration struct {
	client     *Client
	replica    election.Replica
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
	if r.err == election.ErrClosed {
		s.mu.Unlock()
		return nil
	}
	r.lose(election.ErrClosed)
	r.orphan = true // if the revocation fails, the lease expires
	r.updateLeaseTimer()
	s.mu.Unlock()

	ctx, cancel := context.WithTimeout(ctx, s.ttl)
	defer cancel()
	if err := r.client.do(ctx, "close", false, func(g *group) error {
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
	g.registrations[r.replica.Name] = r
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

// updateLeaseTimer runs the expiry timer only while the store is up and no client renews r.
func (r *registration) updateLeaseTimer() {
	s := r.client.store
	g := s.group(r.client.name)
	if !r.alive(g) || s.down || (!r.orphan && r.client.reachable()) {
		r.stopTimer()
		return
	}
	if r.timer != nil {
		return
	}
	r.generation++
	generation := r.generation
	r.timer = time.AfterFunc(s.ttl, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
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
