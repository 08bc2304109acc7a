package executor

import (
	"errors"
	"log/slog"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
	"github.com/understudy-rpc/understudy/replica/internal/state/idempotency"
)

// This file divides the state quota among the idempotency records, and logs their expiry. Only the
// primary applies the limits, so they may change without a new protocol.

// classifyRecord selects the table for the turn's record, if it has one.
func (t *Turn) classifyRecord(protocol uint32) {
	if t.idempotent == nil {
		return
	}
	t.idempotent.SetOfTask(protocol >= format.RecordProtocol && len(t.caller[wire.TaskKey]) > 0)
	if t.idempotent.IsOfTask() && protocol >= format.TaskMethodProtocol {
		t.idempotent.SetMethod(t.method.Name)
	}
}

// admitRecord checks that there is space for the turn's record. now is the primary's time in Unix
// microseconds.
func (t *Turn) admitRecord(now int64) error {
	// A call from an outbox stores a record only if its handler uses the key of a side effect. For
	// most methods, demanding space would stall the sender's outbox for nothing.
	mayUseEffectKeys := t.method.PrimaryOnly || t.method.hasEffects.Load()
	if t.idempotent.IsMessage() && !mayUseEffectKeys {
		return nil
	}

	t.classifyRecord(t.m.Protocol())
	limits := t.m.recordLimits
	if t.idempotent.IsOfTask() {
		limits = t.m.taskRecordLimits
	}
	err := t.m.idempotent.Admit(t.idempotent, t.m.RetentionTime(now), limits())

	// No caller sees this error, because an outbox keeps resending its call.
	if _, isFull := errors.AsType[*admission.Error](err); isFull && t.isMessage {
		t.m.app.logThrottled(slog.LevelWarn, "one-way calls wait for space for their idempotency keys",
			t.method.Name, "method", t.method.Name, "err", err)
	}
	return err
}

// recordLimits returns the space for the young records of calls that do not come from tasks.
func (m *Machine) recordLimits() idempotency.Limits {
	quarter := m.StateQuota() / 4
	isPacked := m.Protocol() >= format.RecordProtocol

	size := format.MaxRecordsSize
	switch {
	case m.HasTables() && isPacked:
		// Only a high rate of calls may take more than a quarter. A few large replies would
		// otherwise take the room of rows.
		size = m.usage().RecordLimit()
		return idempotency.Limits{Size: size, Replies: min(size, quarter)}
	case m.HasTables():
		size = min(size, m.usage().RecordLimit())
	case isPacked:
		size = max(size, quarter) // the space that the service's own state leaves free is unknown
	}
	return idempotency.Limits{Size: size, Replies: size}
}

// taskRecordLimits returns the space for the records of tasks: at most a quarter of the quota.
func (m *Machine) taskRecordLimits() idempotency.Limits {
	u := m.usage()
	_, u.Records = m.idempotent.Sizes()
	u.RecordsMayGrow = false
	return idempotency.Limits{Size: u.RecordLimit(), Replies: u.RecordLimit()}
}

// PlanRecordExpiry returns the command for a step of expiry at the retention time now, or nil if no
// record is due.
func (m *Machine) PlanRecordExpiry(now int64) *pb.Command {
	if m.Protocol() < format.RecordProtocol {
		return nil
	}

	e := m.idempotent.PlanExpiry(now, m.StateQuota()/4, m.recordLimits().Size)
	if e == nil {
		return nil
	}
	return &pb.Command{Kind: &pb.Command_RecordExpiry{RecordExpiry: e}}
}

// finishRecordExpiry applies e, and ends step s.
func (m *Machine) finishRecordExpiry(s step, e *pb.RecordExpiry) {
	// An earlier step may still add a record or look one up, with the same result on every replica.
	_ = m.steps.awaitSteps(s.orderNum - 1) // fails only if the incarnation has ended
	m.idempotent.Expire(e)
	m.endCommand(s)
}
