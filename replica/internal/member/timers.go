package member

import (
	"sync/atomic"

	"github.com/understudy-rpc/understudy/orderstate"
)

// Timers are the group's own, at the primary.
type Timers struct {
	pr     *Primary
	firing atomic.Bool
}

// NewTimers returns those of a reign.
func (pr *Primary) NewTimers() *Timers { return &Timers{pr: pr} }

// Due says whether one has run out, for Fire, which isn't called while it runs.
func (t *Timers) Due() bool {
	return t.pr.m.Executor.NextTimer() <= t.now() && t.firing.CompareAndSwap(false, true)
}

func (t *Timers) now() int64 {
	t.pr.m.mu.Lock()
	defer t.pr.m.mu.Unlock()
	return t.pr.now()
}

// Fire lets those have their turns that have run out, one after the other.
func (t *Timers) Fire() {
	defer t.firing.Store(false)
	m := t.pr.m
	for more := true; more && t.mayOrder(); {
		_, err := t.pr.controlTurn(m.ctx, func(at int64) (o orderstate.OrderInfo, push bool) {
			if more = m.Executor.NextTimer() <= at; !more {
				return o, false
			}
			o, ch := t.pr.state.OrderTimer(m.Executor.FirstTimer(), at)
			m.executeControl(o)
			return o, ch.Push
		})
		more = more && err == nil
	}
}

// mayOrder says whether the group takes what changes its state: as for a call, there must be room
// in the log, and replicas enough. Timers wait for that.
func (t *Timers) mayOrder() bool {
	m := t.pr.m
	m.mu.Lock()
	defer m.mu.Unlock()
	return t.pr.awaitLogSpace(m.ctx, 0) == nil && !t.pr.Tracker.belowFloor()
}
