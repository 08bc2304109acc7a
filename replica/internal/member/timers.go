package member

import (
	"sync/atomic"

	"github.com/understudy-rpc/understudy/orderstate"
)

// Timers are the group's own, at the primary.
type Timers struct {
	l     *Leading
	fires atomic.Bool
}

// NewTimers returns those of a reign.
func (l *Leading) NewTimers() *Timers { return &Timers{l: l} }

// Due says whether one has run out, for Fire, which isn't called while it runs.
func (t *Timers) Due() bool {
	return t.l.m.Machine.NextTimer() <= t.now() && t.fires.CompareAndSwap(false, true)
}

func (t *Timers) now() int64 {
	t.l.m.mu.Lock()
	defer t.l.m.mu.Unlock()
	return t.l.now()
}

// Fire lets those have their turns that have run out, one after the other.
func (t *Timers) Fire() {
	defer t.fires.Store(false)
	m := t.l.m
	for more := true; more && t.mayOrder(); {
		_, err := t.l.ownTurn(m.ctx, func(at int64) (o orderstate.OrderInfo, push bool) {
			if more = m.Machine.NextTimer() <= at; !more {
				return o, false
			}
			o, what := t.l.primary.OrderTimer(m.Machine.FirstTimer(), at)
			m.own(o)
			return o, what.Push
		})
		more = more && err == nil
	}
}

// mayOrder says whether the group takes what changes its state: as for a call, there must be room
// in the log, and replicas enough. Timers wait for that.
func (t *Timers) mayOrder() bool {
	m := t.l.m
	m.mu.Lock()
	defer m.mu.Unlock()
	return t.l.room(m.ctx, 0) == nil && !t.l.Roster.belowFloor()
}
