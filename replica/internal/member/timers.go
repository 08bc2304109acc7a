package member

import (
	"sync/atomic"

	"github.com/understudy-rpc/understudy/orderstate"
)

// Timers fires the group's replicated timers at the primary.
type Timers struct {
	pr     *Primary
	firing atomic.Bool
}

// NewTimers returns the Timers for this epoch.
func (pr *Primary) NewTimers() *Timers { return &Timers{pr: pr} }

// Due reports whether a timer has expired and Fire is not running. If so, the caller must call
// Fire.
func (t *Timers) Due() bool {
	return t.pr.m.Executor.NextTimer() <= t.now() && t.firing.CompareAndSwap(false, true)
}

func (t *Timers) now() int64 {
	t.pr.m.mu.Lock()
	defer t.pr.m.mu.Unlock()
	return t.pr.now()
}

// Fire orders and executes the expired timers, one at a time.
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

// mayOrder waits for log space and reports whether the group accepts writes, as for a call.
func (t *Timers) mayOrder() bool {
	m := t.pr.m
	m.mu.Lock()
	defer m.mu.Unlock()
	return t.pr.awaitLogSpace(m.ctx, 0) == nil && !t.pr.Tracker.belowFloor()
}
