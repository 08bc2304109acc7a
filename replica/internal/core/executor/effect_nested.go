package executor

import (
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/locks"
	"github.com/understudy-rpc/understudy/replica/internal/nested"
	"github.com/understudy-rpc/understudy/replica/internal/signature"
)

// UseSessionsPerEpoch makes each epoch open new sessions with other groups; see
// nested.Config.NewSessions.
func (a *App) UseSessionsPerEpoch() { a.sessionsPerEpoch = true }

// OutboxStatus converts to replica.OutboxStatus, which documents the fields.
type OutboxStatus struct {
	Calls     int
	OldestAge time.Duration
	Dead      int
}

// Outbox describes the one-way calls that wait for other groups.
func (m *Machine) Outbox() OutboxStatus {
	calls, dead, age := m.caller.Backlog(time.Now())
	return OutboxStatus{calls, age, dead}
}

func (m *Machine) newSender(l *leader) *nested.Sender {
	return m.caller.Lead(l.ctx, nested.Config{Log: callerLog{m}, Epoch: l.epoch, Last: m.Executed(),
		Callees: &m.app.Callees, Logger: m.app.log, Clock: m.app.clock, Rows: m.rows,
		NewSessions: m.app.sessionsPerEpoch, Recovering: l.recovering, Sign: m.app.sign})
}

// sign implements nested.Config.Sign. It signs every call to the own service, whatever this
// release declares, because the receiver's release may already have made the method internal.
func (a *App) sign(call *pb.OneWayCall, to turn.Callee, t turn.Ticket) *pb.OneWayCall {
	if a.Keyring == nil || !a.IsOwnService(call.GetTarget()) {
		return call
	}
	value := a.Keyring.Sign(signature.Call{Group: to.GroupName(), Session: t.Session.Number, SeqNum: t.SeqNum,
		Method: call.GetMethod(), Request: call.GetMessage()})
	entry := &pb.MetadataEntry{Key: signature.MetadataKey, Values: [][]byte{[]byte(value)}}
	return &pb.OneWayCall{Method: call.GetMethod(), Message: call.GetMessage(),
		Metadata: append(slices.Clip(call.GetMetadata()), entry)}
}

// callerLog implements nested.Log.
type callerLog struct{ m *Machine }

// Append implements nested.Log.
func (l callerLog) Append(ctx context.Context, u *pb.CallerUpdate) (orderstate.OrderNum, error) {
	return l.m.Propose(ctx, &pb.Command{Kind: &pb.Command_Caller{Caller: u}})
}

// AwaitStable implements nested.Log. It keeps waiting while the journal has failed, because the
// call may have a ticket. This primary sends it if its disk responds again, or else the next one.
func (l callerLog) AwaitStable(ctx context.Context, k orderstate.OrderNum) error {
	const retryInterval = 100 * time.Millisecond
	for {
		if err := l.m.log.AwaitEffect(ctx, k); !errors.Is(err, ErrNotDurable) {
			return err
		}
		select {
		case <-time.After(retryInterval):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// IsOpen implements nested.Log. A turn that this replica has abandoned is open on the others.
func (l callerLog) IsOpen(turn uint64) bool {
	l.m.steps.mu.Lock()
	defer l.m.steps.mu.Unlock()
	return l.m.steps.open[orderstate.OrderNum(turn)] != nil || l.m.Abandoned()
}

// outboxRow returns the row for a one-way call, which is the given effect of the turn.
func (t *Turn) outboxRow(effect int, value []byte) tables.Row {
	p := nested.Position{Entry: t.entry, Effect: effect}
	if t.keys != nil { // the slot cannot move while the turn is open
		p.Generation = t.m.app.slots.Get(slot.Of(t.keys[0])).Generation
	}
	return p.Row(t.keys, value)
}

// sender returns the Sender of the latest epoch in which this replica was the primary.
func (m *Machine) sender() *nested.Sender {
	m.steps.mu.Lock()
	defer m.steps.mu.Unlock()
	return m.steps.leader.sender
}

// tracker returns the turn.Tracker of a handler that holds lock, which is nil for a read.
func (m *Machine) tracker(lock *locks.Request) turn.Tracker {
	return func(call turn.Outgoing) func() { return m.Deadlocks.Track(lock, call) }
}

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

// lockRequest is the part of LockRequest that waits for a processor and the keys. It gives the
// processor back if the keys are taken, so that other calls can run during the wait. As in Lock,
// epoch is the context of the primary's epoch.
//
// A request that must wait needs t.call, by which package locks schedules and sheds it; describe
// sets that field. A nested call may wait for a key that its own caller holds, so the wait runs
// under awaitUnlessDeadlocked.
func (t *Turn) lockRequest(ctx, epoch context.Context) error {
	t.call = nil
	if t.scope == scopeNone {
		return nil
	}
	if t.arrival.Delayed {
		t.describe(ctx)
	}
	if t.scope == scopeKeys {
		// The processor comes first. A call that held its keys at the end of that line would make
		// other principals wait for as long.
		if err := t.start(ctx, true); err != nil || t.TryLock() {
			return err
		}
		t.m.app.locks.Return(t.token)
		t.token = 0
	}
	var caller metadata.MD
	if t.TryLock() { // it may still wait for readers
		caller, _, _ = wire.SplitMetadata(t.body.Payload)
	} else {
		caller = t.describe(ctx)
	}
	return t.m.awaitUnlessDeadlocked(ctx, *t.name, caller, &t.lock, func(ctx context.Context) error {
		return t.Lock(ctx, epoch)
	})
}
