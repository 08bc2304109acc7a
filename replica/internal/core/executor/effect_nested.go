package executor

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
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
	return OutboxStatus{calls + m.countSuspendedCalls(), age, dead}
}

// countSuspendedCalls returns how many one-way calls await an adoption, or 0 at a backup. The
// primary's index lacks them, because the group does not own their slots meanwhile.
func (m *Machine) countSuspendedCalls() (n int) {
	l := m.leading.Load()
	isPrimary := l != nil && l.ctx.Err() == nil
	if slots := m.app.slots.Status(); !isPrimary || slots == nil || slots.Suspended == 0 {
		return 0
	}

	owned := m.app.owned()
	for row := range m.rows.All(tables.IsOutboxTable) {
		if !row.IsIn(owned) {
			n++
		}
	}
	return n
}

func (m *Machine) newSender(l *leader) *nested.Sender {
	return m.caller.Lead(l.ctx, nested.Config{Log: callerLog{m}, Epoch: l.epoch, Last: m.Executed(),
		Callees: &m.app.Callees, Logger: m.app.log, Clock: m.app.clock, Rows: m.rows,
		NewSessions: m.app.sessionsPerEpoch, Recovering: l.recovering, Sign: m.app.sign,
		OnDeadLetter: m.app.hooks.OnDeadLetter})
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

// outboxRow returns the row for a one-way call, which is the given effect of the turn. A slot's
// generation grows with each move, so it orders the calls that different shards have made for one
// key.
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
