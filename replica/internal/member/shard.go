package member

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// NewShardAdmin returns the implementation of the calls that move slots. group is the group's name.
func (pr *Primary) NewShardAdmin(group string) *executor.ShardAdmin {
	return pr.m.Executor.NewShardAdmin(shardLog{pr}, group)
}

// shardLog implements executor.ShardLog.
type shardLog struct{ pr *Primary }

// AwaitCapacity implements executor.ShardLog.
func (l shardLog) AwaitCapacity(ctx context.Context) error {
	l.pr.m.mu.Lock()
	defer l.pr.m.mu.Unlock()
	if l.pr.isOver() {
		return ErrNotPrimary
	}
	if err := l.pr.Backups.floorError(); err != nil {
		return status.Error(codes.Unavailable, status.Convert(err).Message())
	}
	// While the store marks a forced recovery, a successor would suspend the updated slots again.
	if l.pr.m.await(ctx, func() bool { return !l.pr.Forced || l.pr.isOver() }) != nil || l.pr.isOver() {
		return ErrNotPrimary
	}
	return l.pr.awaitLogSpace(ctx, nil)
}

// AwaitDurable implements executor.ShardLog. A replica acknowledges a ShardUpdate only after it has
// synced its journal, so it suffices that k is stable. The lease rules out a newer primary.
func (l shardLog) AwaitDurable(ctx context.Context, k orderstate.OrderNum) error {
	pr, m := l.pr, l.pr.m
	m.mu.Lock()
	defer m.mu.Unlock()
	k = max(k, pr.state.First()-1)
	err := m.awaitReplication(ctx, func() bool {
		return pr.isOver() || pr.state.Stable() >= k && pr.Backups.floorAllows(k, true) && m.Clock() < pr.lease.Expiry()
	})
	if err != nil || pr.isOver() {
		return ErrNotPrimary
	}
	return nil
}

// AbortStreams implements executor.ShardLog.
func (l shardLog) AbortStreams(ids []orderstate.MessageID) error {
	return l.pr.Reaper.abortEach(ids, orderstate.SlotMoves)
}

// RetentionTime implements executor.ShardLog.
func (l shardLog) RetentionTime() int64 {
	l.pr.m.mu.Lock()
	defer l.pr.m.mu.Unlock()
	return l.pr.m.Executor.RetentionTime(l.pr.now())
}

// suspendSlots suspends the group's slots after a forced recovery, whose log may lack a move. It
// releases mu meanwhile.
func (pr *Primary) suspendSlots(ctx context.Context) error {
	pr.m.mu.Unlock()
	n, err := pr.m.Executor.SuspendSlots(ctx)
	pr.m.mu.Lock()
	if err == nil && n > 0 {
		pr.m.Log.Warn("suspended the group's slots after a forced recovery", "slots", n)
	}
	if err == nil && pr.isOver() {
		return ErrNotPrimary
	}
	pr.suspendedAt = pr.state.Last()
	return err
}

// AwaitSuspended waits until every future primary will have the suspension that StartServing has
// logged. It fails if the epoch ends first.
func (pr *Primary) AwaitSuspended() error { return shardLog{pr}.AwaitDurable(pr.Ctx, pr.suspendedAt) }

// ClearForced records that the store no longer marks a forced recovery, which lets slots change.
func (pr *Primary) ClearForced() {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	pr.Forced = false
	pr.m.notify(changes{state: true})
}

// hasShardUpdate reports whether one of the entries changes the group's slots.
func hasShardUpdate(h *orderstate.History, entries []orderstate.Ordered) bool {
	for _, o := range entries {
		if o.Kind != orderstate.Command {
			continue
		}
		msg, ok := h.Lookup(o.Message())
		if ok && executor.PeekCommand(msg.Body.(*wire.Body).Payload).GetShard() != nil {
			return true
		}
	}
	return false
}

// NeedsSync reports whether the journal must be synced before SetDurable(upTo), although it is
// asynchronous. A power failure that undid a move would leave a slot with two owners or none.
func (m *Member) NeedsSync(upTo uint64) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.Journal.TakeSync(upTo)
}
