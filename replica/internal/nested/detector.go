package nested

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/turn"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	// A waiting request sends its first probe after minProbeInterval, and then backs off.
	minProbeInterval = 10 * time.Millisecond
	maxProbeInterval = 500 * time.Millisecond

	maxProbeBytes = 8 << 10 // bounds the length of a probe's path
	maxOrigins    = 256     // probes that an outgoing call remembers having forwarded
)

// A Detector finds deadlocks between groups by edge chasing (Chandy, Misra and Haas, 1983). A
// nested call that waits for a lock sends a probe along the nested calls of the lock's holders, and
// each group forwards it in the same way. If the probe returns, the call fails without having been
// ordered. Only the probe of the call that began to wait last gets through, so one call fails.
//
// The zero value is ready to use, and it is safe for concurrent use. Nothing in it is replicated.
type Detector struct {
	mu       sync.Mutex
	waiting  map[string]*waiter // by call ID
	outgoing map[*outgoing]struct{}
}

// A Wait describes an incoming nested call that waits for a lock.
type Wait struct {
	Call, Method string
	// Blockers returns a function that reports whether the call currently waits for a holder that
	// was passed to Track.
	Blockers func() func(holder any) bool
	// Abort ends the wait with a status error. It may be called after the wait has ended.
	Abort func(error)
}

type waiter struct {
	Wait
	origin uint64
	since  int64

	// These fields are guarded by Detector.mu.
	round    uint32
	interval time.Duration
	timer    *time.Timer
}

type outgoing struct {
	turn.Outgoing
	holder    any
	forwarded map[uint64]uint32 // the last round, by origin
}

// Track records that the holder of a lock waits for a call, until done is called.
func (d *Detector) Track(holder any, call turn.Outgoing) (done func()) {
	o := &outgoing{Outgoing: call, holder: holder}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.outgoing == nil {
		d.outgoing = map[*outgoing]struct{}{}
	}
	d.outgoing[o] = struct{}{}
	return func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		delete(d.outgoing, o)
	}
}

// Watch checks a wait for deadlock, until done is called.
func (d *Detector) Watch(wait Wait) (done func()) {
	w := &waiter{Wait: wait, origin: rand.Uint64(), since: time.Now().UnixNano(), interval: minProbeInterval}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.waiting == nil {
		d.waiting = map[string]*waiter{}
	}
	d.waiting[w.Call] = w

	w.timer = time.AfterFunc(w.interval, func() {
		if p := d.nextProbe(w); p != nil {
			d.forwardToBlockers(p, w)
		}
	})

	return func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		w.timer.Stop()
		if d.waiting[w.Call] == w { // otherwise another attempt of the call has replaced it
			delete(d.waiting, w.Call)
		}
	}
}

// nextProbe schedules w's next round, and returns the probe for this one if it needs any.
func (d *Detector) nextProbe(w *waiter) *pb.DeadlockProbe {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.waiting[w.Call] != w { // the wait has ended, or was replaced
		return nil
	}

	w.round++
	w.interval = min(2*w.interval, maxProbeInterval)
	w.timer.Reset(w.interval)

	// No cycle passes through a group that waits for no other.
	if len(d.outgoing) == 0 {
		return nil
	}
	return &pb.DeadlockProbe{Origin: w.origin, Since: w.since, Round: w.round}
}

// Receive processes a deadlock probe from a calling group.
//
// A nested call that waits for a lock, the origin, sends a probe along the outgoing calls of the
// lock's holders. Each group forwards it in the same way, so it returns only if the waits form a
// cycle. p.Call is the call along which it has arrived, and p.Groups is its path so far.
func (d *Detector) Receive(p *pb.DeadlockProbe) {
	// A probe comes from the network, and grows with each hop. Drop a malformed or oversized one.
	groups := p.GetGroups()
	if p.GetCall() == "" || len(groups) == 0 || proto.Size(p) > maxProbeBytes {
		return
	}

	d.mu.Lock()
	w := d.waiting[p.GetCall()]
	d.mu.Unlock()

	switch {
	case w == nil:
		// The call waits for no lock here, but its handler may be waiting for calls of its own.
		d.forward(p, func(o *outgoing) bool { return o.Parent == p.GetCall() })
	case w.origin == p.GetOrigin():
		// The probe has returned to the call that sent it, so that call waits for itself.
		w.Abort(status.Errorf(codes.Aborted,
			"understudy: deadlock between groups %s -> %s: each waits for the next; %s was not executed",
			groups[len(groups)-1], strings.Join(groups, " -> "), w.Method))
	case cmp.Or(cmp.Compare(w.since, p.GetSince()), cmp.Compare(w.origin, p.GetOrigin())) < 0:
		// w began to wait before the probe's sender; the random origin breaks ties. Any other probe
		// stops here, so that only one call of a cycle is aborted.
		d.forwardToBlockers(p, w)
	}
}

func (d *Detector) forwardToBlockers(p *pb.DeadlockProbe, w *waiter) {
	blocks := w.Blockers()
	d.forward(p, func(o *outgoing) bool { return blocks(o.holder) })
}

// forward sends p along each selected call, at most once. A waiting call, the origin, numbers its
// probes by round, so a round that is not higher is a duplicate or outdated.
func (d *Detector) forward(p *pb.DeadlockProbe, selected func(*outgoing) bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for o := range d.outgoing {
		if !selected(o) || o.forwarded[p.GetOrigin()] >= p.GetRound() {
			continue
		}

		// Bound the memory of a long call. Forgetting a probe only lets a copy of it pass again.
		if o.forwarded == nil || len(o.forwarded) >= maxOrigins {
			o.forwarded = map[uint64]uint32{}
		}
		o.forwarded[p.GetOrigin()] = p.GetRound()
		o.Probe(&pb.DeadlockProbe{Call: o.ID, Origin: p.GetOrigin(), Since: p.GetSince(), Round: p.GetRound(),
			Groups: append(slices.Clip(p.GetGroups()), o.Target)})
	}
}
