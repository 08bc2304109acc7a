package member

import (
	"github.com/understudy-rpc/understudy/orderstate"
)

// TakeExpiredSessions returns the sessions that have been disconnected for too long; the caller
// must pass them to Expire.
func (pr *Primary) TakeExpiredSessions() []orderstate.Session {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()

	// An entry that cannot become stable would keep the primary from writing a final checkpoint.
	if !pr.serving || pr.Backups.belowFloor() {
		return nil
	}

	now := pr.m.runTime()
	var over []orderstate.Session
	for s, since := range pr.m.clients.absent {
		if pr.isOverdue(s, now-since) && pr.mayExpire(s) { // otherwise the Reaper first aborts its streams
			over = append(over, s)
			delete(pr.m.clients.absent, s)
		}
	}
	return over
}

// mayExpire reports whether a session has no stream that must first be aborted under its key.
func (pr *Primary) mayExpire(s orderstate.Session) bool {
	return len(pr.m.Executor.KeyedStreams(s)) == 0
}

// Expire waits for the turn and ends a session, unless its client has reconnected.
func (pr *Primary) Expire(s orderstate.Session) {
	t := pr.m.Executor.NewControlTurn(orderstate.Expire)
	_ = pr.controlTurn(pr.m.ctx, t, func(at int64) (orderstate.OrderInfo, bool) {
		if pr.m.clients.bySession[s] != nil {
			return orderstate.OrderInfo{}, false
		}
		if !pr.mayExpire(s) { // a stream has opened in the meantime
			pr.m.clients.absent[s] = pr.m.runTime()
			return orderstate.OrderInfo{}, false
		}
		o, _, moved := pr.state.Expire(s, at)
		return o, moved.Push
	})
}
