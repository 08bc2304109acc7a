package member

import (
	"context"

	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// orderFunc appends an entry to the log while mu is held, and reports whether to send it
// immediately. It returns a zero entry if it has appended none.
type orderFunc func(now int64) (o orderstate.OrderInfo, push bool)

// controlTurn locks, orders and executes the turn of a control entry, such as a session's expiry.
func (pr *Primary) controlTurn(ctx context.Context, t *executor.Turn, order orderFunc) error {
	defer t.Unlock()
	if err := t.Lock(ctx, pr.Ctx); err != nil {
		return err
	}
	return pr.runTurn(ctx, t, order)
}

// runTurn orders and executes a locked turn that has no request, and unlocks it.
func (pr *Primary) runTurn(ctx context.Context, t *executor.Turn, order orderFunc) error {
	defer t.Unlock()
	if err := t.Enter(ctx); err != nil {
		return err
	}
	if ordered, err := pr.orderTurn(t, order); !ordered {
		return err
	}
	pr.executeTurn(t)
	return nil
}

// executeTurn runs a turn that orderTurn has begun.
func (pr *Primary) executeTurn(t *executor.Turn) {
	t.RunIsolated()
	m := pr.m
	m.mu.Lock()
	defer m.mu.Unlock()
	m.finishTurn()
	if m.hasUnwrittenChecksums() {
		signal(m.signals.journal)
	}
}

// mayOrder reports whether t, which has locked its keys, may get an entry or begin a run.
func (pr *Primary) mayOrder(t *executor.Turn) bool {
	switch {
	case pr.isOver():
		return false
	case pr.hasLogEnded():
		// The primary has promised a stopping backup that the log ends here. No backup would
		// acknowledge a further entry, and the primary could not write its checkpoint when it
		// stops.
		return false
	case t.HasRun():
		// A handover lets the running handlers finish, or the successor would run them again.
		return !pr.isHoldingResults() && t.IsRunCurrent()
	}

	// A handover may have begun. It fixes where the successor's epoch starts, so a further entry
	// would be dropped.
	return pr.serving
}

// orderTurn calls order to append an entry that no client has requested, such as a timer's or a
// session's expiry, and begins t as its turn. order gets the entry's time, and returns the entry
// and whether to send it to the backups at once. If it returns a zero entry, it has appended
// nothing, and orderTurn returns false. It acquires mu.
func (pr *Primary) orderTurn(t *executor.Turn, order orderFunc) (ordered bool, err error) {
	m := pr.m
	m.mu.Lock()
	defer m.mu.Unlock()

	if !pr.mayOrder(t) {
		return false, ErrNotPrimary
	}

	// Record in the entry whether the state quota lets the turn grow the state, so that all
	// replicas refuse the same writes.
	pr.state.SetQuota(t.DecideQuota())
	o, push := order(pr.now())
	ordered = o.OrderNum != 0
	if ordered {
		t.Begin(o)
	}

	// Free the local data of an expired session. Backups do that when they replay the entry, but a
	// primary does not replay its own entries.
	if ordered && o.Kind == orderstate.Expire {
		m.forgetSession(o.Session)
		delete(pr.overShare, o.Session)
	}
	m.notify(changes{Changes: orderstate.Changes{Push: push}})
	return ordered, nil
}
