package locks

import (
	"context"
	"math"
	"time"

	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// A Call describes the client's call for which a Request waits.
type Call struct {
	User      admission.User
	Sheddable bool
	Expires   time.Time // the end of its admission.MaxDelay; zero if it has no deadline

	arrival time.Duration // in its first line, which also ranks it in later ones
}

// CheckExpired returns the error with which to shed the call if it starts too late. c may be nil.
func (c *Call) CheckExpired() error {
	if c == nil || !c.Sheddable || c.Expires.IsZero() || time.Now().Before(c.Expires) {
		return nil
	}
	return errExpired
}

var errExpired = admission.Reject(admission.Overload, admission.TargetDelay,
	"overloaded: the call has waited too long to finish before its deadline, and was not "+
		"executed; retry later")

// A resource is what the requests of a line wait for.
type resource struct {
	kind resourceKind
	name string // of the key or the method
}

type resourceKind uint8

const (
	keyResource resourceKind = iota
	permitResource
	creditResource
	processorResource
)

// String omits the name of a key, which may belong to another caller.
func (r resource) String() string {
	return [...]string{"its keys", "its method's concurrency limit", "a backup to catch up", "a processor"}[r.kind]
}

// For credit and processors, the line determines who is next. For keys and permits the scheduler
// does, because a request can need several.
type line struct {
	admission.Queue[*Request]
	resource resource
	err      error // for the requests that it sheds
}

// bottleneck returns the resource that r is likely to wait for longest.
//
// That is a permit if r cannot get one, and otherwise the key, at or above r's own, with the most
// requests ahead of r. A request waits in only one line, however many keys it needs.
func (s *scheduler) bottleneck(r *Request) resource {
	if !s.permitAvailable(r) {
		return resource{permitResource, r.Method}
	}

	busiest := r.keys()[0]
	most := 0
	for _, own := range r.keys() {
		for key := range path(own) {
			n := s.node(key)
			ahead := 0
			switch {
			case n == nil: // nobody holds or awaits the key
			case len(key) == len(own): // r's own key; the holders below it run together, and count as one
				ahead = len(n.waitersWithin) + min(n.heldWithin, 1)
			case n.holder != nil: // above r's key, only the requests for exactly this key conflict
				ahead = len(n.waiters) + 1
			default:
				ahead = len(n.waiters)
			}
			if ahead > most {
				busiest = key
				most = ahead
			}
		}
	}
	return resource{keyResource, busiest}
}

// rank computes the position of r in the line for res, such as a key or a processor. A rank is an
// adjusted arrival time, and lower ranks go first. The caller must hold t.mu, which rank unlocks
// while it calls the user's scheduling policy.
func (t *Table) rank(ctx context.Context, r *Request, res resource) {
	t.s.arrivals++
	r.arrival = time.Since(t.created)
	r.number = t.s.arrivals
	r.err = nil
	arrival := r.arrival + time.Duration(r.number) // distinct even if the clock stands still

	r.place = &admission.Waiter[*Request]{Value: r}
	var position Position
	if c := r.Call; c != nil { // nil unless r is for a client's call
		// A call may wait in several lines, one after another. It keeps its first arrival time, so
		// that it does not start at the end of each.
		if c.arrival == 0 {
			c.arrival = arrival
		}
		arrival = c.arrival

		r.place.User = c.User
		r.place.Sheddable = c.Sheddable
		if l := t.s.lines[res]; l != nil {
			position.Queued, position.Deficit = l.Position(c.User, arrival)
		}
	}

	// By default users are served round robin, so that one user's backlog does not delay the
	// others. The call is ranked as if it had arrived earlier by its deficit.
	r.rank = arrival - position.Deficit
	switch {
	case r.Ordered: // it is in the log already, so no new call may precede it
		r.rank = math.MinInt64
	case t.policy != nil && !r.Preferred:
		// The policy is the user's code. Its penalty is bounded, so that it can starve no call.
		t.mu.Unlock()
		penalty := t.policy(ctx, r, position)
		t.mu.Lock()
		r.rank = arrival + min(max(penalty, -MaxPenalty), MaxPenalty)
	}

	r.place.Due = arrival - position.Deficit
	r.place.Rank = r.rank
}

// join adds a ranked request to the line for res, and sheds what exceeds that line. To shed a
// request is to reject it, unexecuted, because of overload.
func (s *scheduler) join(r *Request, res resource) {
	l := s.lines[res]
	if l == nil {
		l = &line{resource: res}
		s.lines[res] = l
	}
	r.line = l
	l.Add(r.place, r.arrival)

	for w := l.Excess(); w != nil; w = l.Excess() {
		if l.err == nil {
			l.err = admission.Reject(admission.Overload, admission.TargetDelay,
				"overloaded: too many calls wait for %v; the call was not executed; retry later", res)
		}
		s.shed(w.Value, l.err)
		s.dispatch() // the scheduler remembers only one returned permit
	}
}

// shed ends the wait of r with err.
func (s *scheduler) shed(r *Request, err error) {
	r.err = err
	s.callbacks = append(s.callbacks, r.granted)
	s.withdraw(r, admission.Shed)
}

// depart ends the wait of r. If r is in a line, it leaves with outcome o.
func (s *scheduler) depart(r *Request, o admission.Outcome) {
	if l := r.line; l != nil {
		l.Remove(r.place, o)
		if l.Len() == 0 {
			delete(s.lines, l.resource)
		}
	}
	if r.Preferred {
		s.preferredWaiters.remove(r)
	}
	s.delays.recordDeparture(r)
	r.state = idle
	r.granted = nil
	r.line = nil
	r.place = nil
}

// await blocks until the wait of r ends, which closes ended. It returns ctx.Err() or an
// *admission.Error unless r has been granted its resource. The caller must hold t.mu, which await
// unlocks.
//
// r waits in a line for keys, a processor or another resource. To shed r is to reject it,
// unexecuted, because of overload. r.Call is nil unless r is for a client's call.
func (t *Table) await(ctx context.Context, r *Request, ended <-chan struct{}) error {
	c := r.Call
	canExpire := c != nil && c.Sheddable && !c.Expires.IsZero()
	isInLine := r.line != nil // join may have shed or granted r already

	var expired <-chan time.Time
	var startedBefore uint64 // how many requests the line had granted when r began to wait
	if canExpire && isInLine {
		expired = time.After(time.Until(c.Expires))
		startedBefore = r.line.Started
	}
	t.dispatchAndUnlock()

	for {
		select {
		case <-ended:
			return r.err
		case <-ctx.Done():
			if t.Cancel(r) {
				return ctx.Err()
			}
			return r.err // r was granted or shed just before
		case <-expired:
			// The call can no longer finish in time. If the line has moved, the cause is overload,
			// so shed the call, which closes ended. Otherwise a handler is stuck, and the call
			// times out instead, with an error that names that handler.
			t.mu.Lock()
			if r.line != nil && r.line.Started > startedBefore {
				t.s.shed(r, errExpired)
			}
			t.dispatchAndUnlock()
		}
	}
}
