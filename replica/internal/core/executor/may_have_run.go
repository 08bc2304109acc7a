package executor

import (
	"bytes"
	"cmp"
	"context"
	"iter"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/numbering"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/nested"
)

// Work that is pending when an operator accepts a loss of data may have run already. For example, a
// timer pays a supplier at 12:05, and an operator then restores a snapshot of 12:00. The timer is
// pending again, and would pay a second time. This comment states the whole rule for such work.
//
// Its handler runs again, because its writes are lost. But the group holds back whatever a receiver
// could not recognize as a repetition:
//
//   - A call that has a ticket is resent under that ticket, and never under a new one. It counts
//     as a call without one if the callee has discarded its session or its reply.
//   - Any other one-way call becomes a dead letter, and any other writing call fails with Unknown.
//   - A task becomes a dead letter if its handler may have invented its key, as with Rand.
//
// A one-way call to the own service is delivered if the loss has undone its effects too, and its
// handler gets the mark. A shard cannot know that, so it holds such calls back. An operator's retry
// of a dead letter weakens the mark. That releases the handler's calls, whose receivers the
// operator can check, but not its tasks.
//
// The mark is a wire.MayHaveRun. The stored fields that hold it have names of their own:
//
//	an overdue timer, or a task    Timer.maybe_fired, and retried_maybe_fired after a retry
//	a call in the outbox           OneWayCall.inherited
//	the handler of such a call     the second value of wire.MessageKey
//	an unfinished call or stream   Discarded.unfinished_up_to
//
// The work that a marked handler starts has no mark. Nothing records how many steps of a chain were
// lost, so an endless chain would never deliver another call.
//
// Which work gets the mark depends on the loss:
//
//   - A restore marks all pending work. So does a forced recovery that may lack a stable entry. The
//     lost primary may also have run the last entries of the remaining log with other results, so
//     their tasks are held back, and their tickets are closed.
//   - A promotion loses no entry, but the original execution of the last ones. It marks only the
//     work of the entries after the last one whose digest or checksum has matched, or every planned
//     upgrade would leave dead letters. The same applies to the replay of another version's log,
//     and to a skip of a handler whose end has no checksum.
//
// A primary that logs marks neither serves nor admits a joiner until its peers have them.

// A Loss describes how a group has come to lack entries, or their original effects.
type Loss struct {
	Now int64 // in Unix microseconds; no lost entry is later
	// Protocol is that of the entries that follow the loss.
	Protocol uint32
	// IsRestore is set if the state is from a snapshot or a journal of a lost group. The other
	// shards may then be restored to the same moment.
	IsRestore bool
	// IsReplacement is set if the rows are the leftovers of a replica that has kept running.
	IsReplacement bool
	// IsPromotion is set if the log is complete, and an operator has accepted this replica's
	// execution of it. Only the work of Entries is marked then.
	IsPromotion bool
	// Entries holds the entries that may have run with other results before the loss.
	Entries MayHaveRunEntries
}

// BootstrapRows marks the pending work of a new group. The caller must hold the state lock.
func (m *Machine) BootstrapRows(loss Loss) {
	for row := range m.markedRows(loss) {
		// The group has no log yet, so change the rows directly.
		_ = m.rows.Apply(row.Writes()) // the table is declared
	}
}

// MarkUnfinished marks the open calls and streams of a lost group, before a restore completes them.
// They are those that began up to the last executed entry; see wasUnfinished. BootstrapLoss clears
// that mark in the new group. isRestore tells the handlers that BootstrapRows will follow them.
func (m *Machine) MarkUnfinished() {
	m.discarded.isRestore.Store(true)

	// The mark is a field of the group's record of losses. Merge keeps the record's other fields.
	m.discarded.record.Store(numbering.Merge(m.Discarded(), &pb.Discarded{UnfinishedUpTo: uint64(m.Executed())}))
}

// MarkPendingWork applies the rule at the top of this file after a forced recovery or a promotion.
// The new primary calls it before it serves. Unlike BootstrapRows, it logs the marks, so that the
// backups get them too. It does not wait for the handlers that are parked in a side effect.
func (m *Machine) MarkPendingWork(ctx context.Context, loss Loss) error {
	// Mark the unfinished calls and streams, whose handlers may have continued in the lost history.
	// The mark covers all of them and aborts every stream, so a promotion sets it only if one of
	// the doubtful entries has an unfinished call. MergeDiscarded logs it in the group's record of
	// losses. Protocols before PendingWorkProtocol have no such mark.
	mayHaveEnded := !loss.IsPromotion || m.hasOpenTurn(loss.Entries)
	if mayHaveEnded && loss.Protocol >= format.PendingWorkProtocol {
		if err := m.MergeDiscarded(ctx, &pb.Discarded{UnfinishedUpTo: uint64(m.Executed())}); err != nil {
			return err
		}
	}

	// flush logs the changes that update has collected, as one entry.
	update := new(pb.CallerUpdate)
	flush := func() (err error) {
		if proto.Size(update) > 0 {
			_, err = m.Propose(ctx, &pb.Command{Kind: &pb.Command_Caller{Caller: update}})
		}
		update = new(pb.CallerUpdate)
		return err
	}

	// A lost entry may have issued tickets, the sequence numbers of calls in a session with their
	// callee. A new call that reused such a number would receive the reply of the old one, and
	// would never be executed. So retire all sessions.
	if !loss.IsPromotion {
		update.Retired = m.caller.ActiveSessions()
	}

	// Closing a ticket takes it from its call. That is necessary for those of the doubtful entries
	// (loss.Entries), because the lost primary may have sent the same call under another. Log that
	// first, because markCall holds back only calls without a ticket.
	update.Closed = m.ticketsToClose(loss.Entries)
	if err := flush(); err != nil {
		return err
	}

	// Leave the row of a timer whose handler is parked, because that handler has read it already. A
	// replica that joins would run the handler again on the marked row, and diverge.
	firing := m.firingTimers()
	for row := range m.markedRows(loss) {
		if firing[[2]string{row.Table, row.Key}] {
			continue
		}
		update.Writes = append(update.Writes, row.Writes()...)
		if len(update.GetWrites()) < wire.ChunkSize { // start a new entry at this size, so that none grows too large
			continue
		}
		if err := flush(); err != nil {
			return err
		}
	}
	return flush()
}

// firingTimers returns the table and the key of each timer whose turn is open.
func (m *Machine) firingTimers() map[[2]string]bool {
	m.steps.mu.Lock()
	defer m.steps.mu.Unlock()
	firing := map[[2]string]bool{}
	for _, t := range m.steps.open { // the turns that have begun, and whose handlers have not returned
		if t.wake != nil { // the turn's entry fires a timer, and names its row
			firing[[2]string{t.wake.GetTable(), string(t.wake.GetKey())}] = true
		}
	}
	return firing
}

// markedRows yields the rows of the pending work that a loss changes, with their new values.
func (m *Machine) markedRows(loss Loss) iter.Seq[tables.Row] {
	// A TTL has no handler, and so makes no call.
	isWork := func(table string) bool {
		hasTimerHandler := tables.IsTimerTable(table) && table != tables.TTLTable
		return tables.IsOutboxTable(table) || hasTimerHandler
	}

	return func(yield func(tables.Row) bool) {
		for row := range m.rows.All(isWork) {
			// A promotion loses no entry, so only the work of the doubtful entries can run twice.
			if loss.IsPromotion && !m.mayHaveOtherKey(row, loss.Entries) {
				continue
			}

			old := row.Value
			if tables.IsOutboxTable(row.Table) {
				row.Value = m.markCall(row, loss)
			} else {
				row.Value = m.markTimer(row, loss)
			}
			if !bytes.Equal(row.Value, old) && !yield(row) {
				return
			}
		}
	}
}

// markCall returns the value of an outbox row, which holds a one-way call, after a loss. The call
// becomes a dead letter unless resending it is safe: it has a ticket, by which the callee
// recognizes it, or the callee is this group, and has lost the call's effect too.
func (m *Machine) markCall(row tables.Row, loss Loss) []byte {
	if !m.app.IsOwnService(nested.DecodeCall(row.Value).GetTarget()) {
		// MarkMayHaveRun makes the call a dead letter unless it has a ticket. It gets false because
		// the callee is no shard of this service, so no common restore can release the call.
		return m.caller.MarkMayHaveRun(row, false)
	}

	// The call is to the own service, which may still have its effect in two cases. A shard cannot
	// know what the other shards have lost; see mover.Mover.Adopt. And a promotion keeps all
	// entries, also one in which the group has executed the call under another key.
	mayKeepEffect := m.app.owned() != nil || loss.IsPromotion

	// The call's handler gets a mark, because it may have made calls of its own.
	mark := wire.ForeignCallsMayHaveRun
	if mayKeepEffect {
		mark = wire.AllCallsMayHaveRun
	}
	if loss.Protocol >= format.PendingWorkProtocol { // earlier protocols have no such mark
		row.Value = nested.WithMayHaveRun(row.Value, mark)
	}

	// Treat the call like one to another service. That includes a replacement, whose leftover rows,
	// unlike a restored state, need not have the sender and the receiver as of the same moment.
	// After a restore, the dead letter keeps its mark, so that the operator can release it by
	// adopting shards that were restored to the same moment.
	if mayKeepEffect || loss.IsReplacement {
		return m.caller.MarkMayHaveRun(row, loss.IsRestore)
	}
	return row.Value
}

// markTimer returns the value of a timer's row after a loss. It marks the timer if that may have
// fired, and holds back a task that may have run under another key.
func (m *Machine) markTimer(row tables.Row, loss Loss) []byte {
	timer := tables.DecodeTimer(row.Value)

	// origin.LastTime is the time of the last entry in the state that this machine began with. It
	// counts too, because the clock behind loss.Now may lag.
	isOverdue := timer.GetDueUs() <= max(loss.Now, m.origin.LastTime)
	isTask := m.isTaskTimer(row) // an operator can run a task before it is due

	// If the log has fired a timer that this replica lacks, any timer may be that one under another
	// key.
	mayHaveRun := isOverdue || isTask || loss.Entries.firesUnknownTimer
	if !mayHaveRun {
		return row.Value
	}
	tables.MarkMayHaveRun(timer)

	// The task itself may have run under another key if a doubtful entry has started it (SetBy).
	// For example, its handler has put a random number into the key, and the former primary has
	// drawn another. The receiver would execute both, so HoldBack makes the task a dead letter. A
	// task with an attempt is exempt, because it is attempted only once no failover can lose its
	// entry.
	mayHaveOtherKey := loss.Entries.hasTurn(orderstate.OrderNum(timer.GetSetBy()))
	if isTask && mayHaveOtherKey && timer.GetAttempts() == 0 {
		tables.HoldBack(timer)
	}
	return tables.EncodeTimer(timer)
}

// wasUnfinished reports whether the call or the stream that began at entry k, and is still open,
// was open at a loss.
func (m *Machine) wasUnfinished(k orderstate.OrderNum) bool {
	// UnfinishedUpTo is the last entry that has survived a loss. k is 0 for a handler that runs
	// before it has an entry.
	return k != 0 && uint64(k) <= m.Discarded().GetUnfinishedUpTo()
}

// continuesAfterLoss reports whether the turn began before a loss, and its current step follows it.
// A backup that is catching up may know of a loss while it still runs an earlier step, so
// wasUnfinished alone could differ between replicas.
func (t *Turn) continuesAfterLoss() bool {
	// A step runs the handler from its start, or from the result of a side effect, until it returns
	// or waits again. t.step.orderNum is the entry that has started the step.
	return t.m.wasUnfinished(t.entry.OrderNum) && !t.m.wasUnfinished(t.step.orderNum)
}

// noteOutsideResult records that the handler has received the result of a side effect or a call.
// Even a deterministic handler can then invent the key of a task. For example, it derives the key
// from a payment ID, and its lost run has received another ID. Its tasks are therefore held back
// after a loss.
func (t *Turn) noteOutsideResult(env *turn.Turn) {
	// Earlier protocols start such tasks at once, and a replay of their entries must do the same. A
	// task is held back if both fields are set.
	if env.Protocol >= format.PendingWorkProtocol {
		env.MayInventKeys = true
		env.MayHaveRun = env.MayHaveRun || t.continuesAfterLoss()
	}
}

// holdBackEarlierCalls runs when a handler has returned. If a forced recovery has occurred while
// the handler was parked, it turns the one-way calls that the handler had made before into dead
// letters. They were in no committed row then, so MarkPendingWork has missed them.
//
// A restore needs no such step, because it marks its rows only after all handlers have returned.
func (t *Turn) holdBackEarlierCalls() {
	// t.effects is nil until the handler makes a call or a side effect. The rows to change are in
	// its transaction, which needs tables, and which is dropped if the handler has failed.
	hasCalls := t.effects != nil && t.env.Tx != nil && t.reply.Status == nil
	if !hasCalls || !t.continuesAfterLoss() || t.m.discarded.isRestore.Load() {
		return
	}

	// posted holds the outbox rows of the handler's one-way calls. Those that it has made since the
	// loss are dead letters already.
	for _, row := range t.effects.posted {
		if !nested.DecodeCall(row.Value).GetDead() {
			row.Value = t.m.holdBack(wire.AllCallsMayHaveRun, row.Value)
			t.env.Tx.PutRow(row)
		}
	}
}

// UnfinishedStreams returns the running streams that were open at a loss. The primary must abort
// them, as a restore does, because their tasks would be held back for as long as they run.
func (m *Machine) UnfinishedStreams() (ids []orderstate.MessageID) {
	if m.Discarded().GetUnfinishedUpTo() == 0 { // no loss has left a mark, so spare the walk over all streams
		return nil
	}
	for _, st := range m.streams.all() {
		if st.isRunning() && m.wasUnfinished(st.openedAt) {
			ids = append(ids, st.ID)
		}
	}
	return ids
}

// mayHaveRun reports whether the turn's timer or request is marked as work that may have run before
// a loss of data. Every replica decides that alike, and for the whole turn, so a deterministic
// handler may depend on it.
func (t *Turn) mayHaveRun() bool {
	// t.caller is the request's metadata. Earlier protocols ignore a mark there, and a replay of
	// their entries must too. t.timer is nil, and so has no mark, unless the turn fires a timer.
	hasMarkedRequest := t.protocol >= format.PendingWorkProtocol && wire.MayHaveRunOf(t.caller) != wire.FirstRun
	return hasMarkedRequest || tables.MayHaveRun(t.timer) != wire.FirstRun
}

// mayHaveRunAtPrimary returns which work of the turn's handler must wait for an operator. Unlike
// mayHaveRun, it also covers a handler that was unfinished at a loss. A forced recovery can thus
// change the result while the handler is parked. Replicas would see that change at different points
// of the handler, so only the primary may act on it.
func (t *Turn) mayHaveRunAtPrimary() wire.MayHaveRun {
	began := t.entry.OrderNum
	if t.stream != nil { // a stream has many turns, and began with the first
		began = t.stream.openedAt
	}

	// During a restore, every handler that runs is one that the lost group has left unfinished.
	// That case comes first, because wasUnfinished would hold for it too.
	switch {
	case t.m.discarded.isRestore.Load(): // BootstrapRows will mark the calls to the own service
		return wire.ForeignCallsMayHaveRun
	case t.m.wasUnfinished(began):
		return wire.AllCallsMayHaveRun
	}

	// The handler has begun after any loss, so it has only the mark of its timer or its request.
	return cmp.Or(tables.MayHaveRun(t.timer), wire.MayHaveRunOf(t.caller))
}

// holdBack returns the row's value for a one-way call that a handler with the given mark makes:
// value itself, or a dead letter if the call must wait for an operator.
func (m *Machine) holdBack(mark wire.MayHaveRun, value []byte) []byte {
	if !mark.IncludesCalls() {
		return value
	}

	if m.app.IsOwnService(nested.DecodeCall(value).GetTarget()) {
		// This mark covers only other services. The own service has lost the call's effect, so the
		// call must be delivered again.
		if mark == wire.ForeignCallsMayHaveRun {
			return value
		}

		// The call becomes a dead letter below. If an operator retries it, that releases the calls
		// of its handler, but not its tasks, which may have run under other keys. So leave that
		// mark, if the protocol has it.
		if m.Protocol() >= format.PendingWorkProtocol {
			value = nested.WithMayHaveRun(value, wire.TasksMayHaveRun)
		}
	}
	return nested.EncodeDead(nested.DecodeCall(value), codes.Unknown) // Unknown, because the call may have run
}
