package member

import (
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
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
func (m *State) OrderResume(t *executor.Turn, due executor.DueFunc) error {
	pr := m.ServingPrimary()
	if pr == nil {
		return ErrNotPrimary
	}
	if err := pr.AwaitWritable(pr.Ctx); err != nil {
		return err
	}
	return pr.controlTurn(pr.Ctx, t, func(at int64) (o orderstate.OrderInfo, push bool) {
		if id, ok := due(at); ok {
			pr.state.SetQuota(t.DecideQuota()) // it depends on the stream that due has selected
			o = pr.state.OrderResume(id, at)
		}
		return o, o.OrderNum != 0
	})
}
