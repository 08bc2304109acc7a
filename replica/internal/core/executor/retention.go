package executor

import (
	"context"
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Retention periods are measured in retention time: the group's time minus its logged steps. A step
// rests on wall clocks alone, and they may all be wrong.

// OrderTimeStep makes the primary order an entry that records a step forward of the group's time.
// EffectLog.OrderCommand must take the step as it orders that entry; see TimeStep.
func (m *Machine) OrderTimeStep(ctx context.Context, step time.Duration) error {
	kind := &pb.Command_TimeStep{TimeStep: &pb.TimeStep{StepUs: step.Microseconds()}}
	_, err := m.Propose(ctx, &pb.Command{Kind: kind})
	return err
}

// TimeStep returns the step in an encoded command, or 0.
func TimeStep(encoded []byte) time.Duration {
	if PeekCommand(encoded).GetTimeStep() == nil {
		return 0
	}
	return time.Duration(decodeCommand(encoded).GetTimeStep().GetStepUs()) * time.Microsecond
}

// RetentionTime converts the group's time after the last entry that has begun. Both are in
// microseconds.
func (m *Machine) RetentionTime(now int64) int64 { return now - m.stepped.sum.Load() }

// retentionEntry returns the position of the turn's call for the idempotency table, as of entry k.
func (t *Turn) retentionEntry(k orderstate.OrderNum) orderstate.OrderInfo {
	return orderstate.OrderInfo{OrderNum: k, Time: t.retentionTime, Quota: t.entry.Quota}
}

// timeSteps is the replicated sum of the logged steps of the group's time, in microseconds.
type timeSteps struct{ sum atomic.Int64 }

// Save implements replicatedTable.
func (t *timeSteps) Save(h *pb.CheckpointHeader) (finish func(), err error) {
	h.SteppedUs = t.sum.Load()
	return nil, nil
}

// Load implements replicatedTable.
func (t *timeSteps) Load(h *pb.CheckpointHeader) (apply func(), err error) {
	return func() { t.sum.Store(h.GetSteppedUs()) }, nil
}

// Hash implements replicatedTable.
func (t *timeSteps) Hash() func(io.Writer) {
	sum := t.sum.Load()
	return func(w io.Writer) { fmt.Fprintln(w, sum) }
}
