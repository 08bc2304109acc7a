package kubernetes

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/internal/logs"
)

// A monitor removes the registrations whose heartbeats have stopped. A wrong removal is safe: the
// replica stays in the in-sync set and registers again.
type monitor struct {
	entries atomic.Pointer[[]entry] // the registrations that were read last; never modified
	self    atomic.Pointer[string]  // the name of the handle's registration, or nil

	mu    sync.Mutex // guards the fields below
	users int
	stop  func()

	polled struct { // the observations of observeIfDue
		sync.Mutex
		seen map[entry]observation
		last time.Time
	}
}

// An observation is the last seen version of a registration's Lease.
type observation struct {
	version   string // empty if the Lease does not exist
	unchanged time.Duration
}

// observeInterval exceeds the heartbeat interval, so that each observation of a live replica finds
// a change.
func (g *group) observeInterval() time.Duration { return g.heartbeatInterval() * 3 / 2 }

// startMonitor runs the handle's monitor at least until stop is called. self is the name of the
// caller's registration, or empty.
func (g *group) startMonitor(self string) (stop func()) {
	m := &g.monitor
	m.mu.Lock()
	defer m.mu.Unlock()
	if self != "" {
		m.self.Store(&self)
	}
	m.users++
	if m.users == 1 {
		ctx, cancel := context.WithCancel(context.Background())
		var running sync.WaitGroup
		running.Go(func() {
			for seen := map[entry]observation{}; sleep(ctx, g.observeInterval()); {
				seen = g.observe(ctx, seen)
			}
		})
		m.stop = func() { cancel(); running.Wait() }
	}
	return func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.self.CompareAndSwap(&self, nil)
		m.users--
		if m.users == 0 {
			m.stop()
		}
	}
}

// observeIfDue makes one observation for a replica that has not registered. Such a replica may be
// polling until its predecessors expire, and if they have all died, no monitor is running.
func (g *group) observeIfDue(ctx context.Context) {
	c := &g.monitor.polled
	if g.monitor.self.Load() != nil || !c.TryLock() {
		return
	}
	defer c.Unlock()
	if time.Since(c.last) >= g.observeInterval() {
		c.seen = g.observe(ctx, c.seen)
		c.last = time.Now()
	}
}

// observe reads the Leases of other replicas, removes the expired registrations, and returns the
// observations for the next call.
//
// The replicas form a ring in the order of their names. Each reads Leases only up to the first one
// that has changed, because that replica is alive and observes the next. A healthy group thus needs
// one read per replica and interval.
//
// An observation counts for one interval however long it took, and a failed one restarts the count.
// An outage of the API server or a pause of this process therefore expires no registration.
//
// Kubernetes expires nothing by itself. A replica's heartbeat changes the version of its Lease, and
// its registration expires once that version has stayed the same for the TTL.
func (g *group) observe(ctx context.Context, before map[entry]observation) map[entry]observation {
	seen := map[entry]observation{}
	for _, e := range g.monitor.ring() {
		var l lease
		if err := g.store.get(ctx, leases, g.leaseName(e.Name), &l); err != nil {
			if !isTransient(err) {
				g.log.During(logs.Outage).Warn("cannot expire registrations", "err", err)
			}
			return nil
		}

		o := observation{version: l.ResourceVersion}
		last, known := before[e]
		if known && last.version != o.version && o.version != "" { // a deletion is no heartbeat
			seen[e] = o
			break
		}
		if known {
			o.unchanged = last.unchanged + g.observeInterval()
		}
		seen[e] = o
		if known && o.unchanged+time.Millisecond >= e.TTL { // the interval is rounded down
			ctx, cancel := context.WithTimeout(ctx, g.ttl)
			err := g.deregister(ctx, e.Name, func(current entry) bool { return current == e })
			cancel()
			if err != nil {
				return nil
			}
		}
	}
	return seen
}

// ring returns the registrations, starting after the handle's own.
func (m *monitor) ring() []entry {
	all := m.entries.Load()
	self := m.self.Load()
	if all == nil {
		return nil
	}
	// An entry with the handle's name may belong to a predecessor, so it is observed too, but last.
	i := 0
	if self != nil {
		i = max(slices.IndexFunc(*all, func(e entry) bool { return e.Name > *self }), 0)
	}
	return slices.Concat((*all)[i:], (*all)[:i])
}
