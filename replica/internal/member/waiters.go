package member

import (
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
	"github.com/understudy-rpc/understudy/replica/internal/waiters"
)

// Wait makes the primary notify the client when its call with the given ID is worth repeating. It
// returns a status if the call cannot wait. A client without a stream needs no notice, because it
// wakes all its calls when it gets one.
func (r *Request) Wait(id uint64, a waiters.Attempt) error {
	m := r.primary.m
	m.mu.Lock()
	cs := m.clients.bySession[r.Session]
	if cs != nil && cs.waiters == nil {
		cs.waiters = m.Executor.Waiters.NewClient(func() { signal(cs.out.wake) })
	}
	m.mu.Unlock()
	if cs == nil {
		return nil
	}
	return cs.waiters.Add(id, a, r.account.Load())
}

// OrderResume implements the callback of executor.Machine.
func (m *Member) OrderResume(t *executor.Turn, due executor.DueFunc) error {
	m.mu.Lock()
	pr := m.servingPrimary()
	ready := pr != nil && pr.awaitLogSpace(pr.Ctx, nil) == nil && !pr.Backups.belowFloor() && !m.refusesWrites
	m.mu.Unlock()
	if !ready || !pr.HasLease() && pr.ConfirmedFor() <= 0 {
		return ErrNotPrimary
	}
	return pr.controlTurn(pr.Ctx, t, func(at int64) (o orderstate.OrderInfo, push bool) {
		if id, ok := due(at); ok {
			o = pr.state.OrderResume(id, at)
		}
		return o, o.OrderNum != 0
	})
}
