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
	t.RunIsolated()
	m := pr.m
	m.mu.Lock()
	defer m.mu.Unlock()
	m.finishTurn()
	if m.hasUnwrittenChecksums() {
		signal(m.signals.journal)
	}
	return nil
}

// orderTurn calls order to append an entry that no client has requested, such as a timer's or a
// session's expiry, and begins t as its turn. order gets the entry's time, and returns the entry
// and whether to send it to the backups at once. If it returns a zero entry, it has appended
// nothing, and orderTurn returns false. It acquires mu.
func (pr *Primary) orderTurn(t *executor.Turn, order orderFunc) (ordered bool, err error) {
	m := pr.m
	m.mu.Lock()
	defer m.mu.Unlock()

	// While the turn waited for its keys, the primary may have promised a successor or a stopping
	// backup that the log ends here.
	if pr.isOver() || !pr.serving || pr.hasLogEnded() {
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
