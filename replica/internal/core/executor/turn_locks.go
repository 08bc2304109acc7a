package executor

import (
	"context"
	"errors"
	"slices"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica/internal/locks"
	"github.com/understudy-rpc/understudy/replica/internal/nested"
)

// A DeadlockError ends a nested call's wait for a lock that it could never get.
type DeadlockError struct{ error }

// GRPCStatus returns the status for the caller.
func (e DeadlockError) GRPCStatus() *status.Status { return status.Convert(e.error) }

// awaitUnlessDeadlocked calls wait, which acquires lock or, if lock is nil, access to the state for
// a read. If the request is a nested call, a deadlock cancels the wait with a DeadlockError.
func (m *Machine) awaitUnlessDeadlocked(
	ctx context.Context, method string, caller metadata.MD, lock *locks.Request, wait func(context.Context) error,
) error {
	chain := caller[wire.ChainKey]
	if len(chain) == 0 {
		return wait(ctx)
	}

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer m.Deadlocks.Watch(nested.Wait{Call: chain[len(chain)-1], Method: method,
		Blockers: func() func(any) bool { return m.blockers(lock) },
		Abort:    func(err error) { cancel(DeadlockError{err}) },
	})()

	// If the wait has succeeded despite the cancellation, the caller holds the lock and continues.
	err := wait(ctx)
	if deadlock, ok := errors.AsType[DeadlockError](context.Cause(ctx)); ok && err != nil {
		return deadlock
	}
	return err
}

// blockers implements nested.Wait.Blockers. Without tables, every running handler is a blocker.
func (m *Machine) blockers(lock *locks.Request) func(holder any) bool {
	if !m.HasTables() {
		return func(any) bool { return true }
	}
	holders := m.app.locks.Blockers(lock)
	return func(holder any) bool { return slices.Contains(holders, holder.(*locks.Request)) }
}

// lockRequest locks the keys of a new request at the primary, before it is ordered. It gives up
// when ctx or epoch, the context of the primary's epoch, ends.
//
// If the request must wait, describe records its user and deadline in t.call, by which the queues
// schedule it, and reject it under overload.
func (t *Turn) lockRequest(ctx, epoch context.Context) error {
	t.call = nil
	if t.scope == scopeNone { // no handler will run
		return nil
	}

	// A request that was throttled on arrival may be too late for its deadline even if it need not
	// wait here. Enter checks that through t.call.
	if t.arrival.Delayed {
		t.describe(ctx)
	}

	if t.scope == scopeKeys {
		// With tables, wait for a processor first. A call that held its keys in that queue would
		// make other users of those keys wait for as long. If the keys turn out to be taken, give
		// the processor back, so that other calls can run during the wait.
		if err := t.start(ctx, true); err != nil || t.TryLock() {
			return err
		}
		t.m.app.locks.Return(t.token)
		t.token = 0
	}

	// Lock is needed even if the keys are free, because without tables it also waits for readers.
	var caller metadata.MD
	if t.TryLock() {
		caller = t.caller
	} else {
		caller = t.describe(ctx)
	}

	// If the metadata shows that another handler has made this call, the holder of the keys may in
	// turn be waiting for that handler. The wait then fails instead of deadlocking.
	return t.m.awaitUnlessDeadlocked(ctx, *t.name, caller, &t.lock, func(ctx context.Context) error {
		return t.Lock(ctx, epoch)
	})
}
