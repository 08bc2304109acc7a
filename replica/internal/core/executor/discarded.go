package executor

import (
	"context"
	"io"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/numbering"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
)

// discardedSection is the replicatedTable with the group's pb.Discarded; see package numbering.
type discardedSection struct {
	record atomic.Pointer[pb.Discarded] // replaced in log order, and never modified

	isRestore atomic.Bool // not replicated; see Machine.MarkUnfinished
}

// Save implements replicatedTable.
func (s *discardedSection) Save(h *pb.CheckpointHeader) (finish func(), err error) {
	h.Discarded = s.record.Load()
	return nil, nil
}

// Load implements replicatedTable.
func (s *discardedSection) Load(h *pb.CheckpointHeader) (apply func(), err error) {
	return func() { s.record.Store(h.GetDiscarded()) }, nil
}

// Hash implements replicatedTable.
func (s *discardedSection) Hash() func(io.Writer) {
	record := s.record.Load()
	return func(w io.Writer) {
		b, _ := proto.MarshalOptions{Deterministic: true}.Marshal(record) // it came from encoded entries
		_, _ = w.Write(b)                                                 // w is a hash
	}
}

// Discarded returns the group's record after the last entry that has begun, or nil. The caller must
// not modify it.
func (m *Machine) Discarded() *pb.Discarded { return m.discarded.record.Load() }

// LostUpTo returns a bound on the numbers of the events that the group has lost until now, which is
// a reading of the wall clock. The group's time would not do, because it is part of the state.
func (m *Machine) LostUpTo(now time.Time) uint64 {
	return numbering.LostUpTo(m.Discarded().GetLostUpTo(), now.UnixMicro(), rand.Uint64())
}

// BootstrapLoss records that a new group replaces one whose events it may lack. It drops that
// group's promoted epoch, because their epochs are unrelated, and the mark of its unfinished calls.
// The caller must hold the state lock.
func (m *Machine) BootstrapLoss(now time.Time) {
	m.discarded.record.Store(&pb.Discarded{LostUpTo: m.LostUpTo(now), DeletedUpTo: m.Discarded().GetDeletedUpTo()})
}

// RecoverLoss is BootstrapLoss for a recovery that has yet to finish the lost group's calls, whose
// events must not take the numbers of lost ones. No step may be running.
//
// The parked turns receive the new bound too. That is safe only because no replica will ever replay
// them. But they may have appended already, so the caller must call renumber once no turn is open.
// firstMismatch is the first entry whose replay has differed from the lost group's, or 0.
func (m *Machine) RecoverLoss(now time.Time, firstMismatch orderstate.OrderNum) (renumber func()) {
	m.BootstrapLoss(now)
	record := m.Discarded()

	m.steps.mu.Lock()
	defer m.steps.mu.Unlock()
	for _, t := range m.steps.open {
		t.discarded = record
		t.env.Discarded.Store(record)
		if t.stream != nil {
			t.stream.runtime.position.Discarded.Store(record)
		}
	}

	if firstMismatch != 0 { // subscribers may know other events under the numbers of the replayed ones
		return func() { m.rows.RenumberEvents(uint64(firstMismatch-1), record.GetLostUpTo()) }
	}
	kept := m.rows.Capture()
	return func() { m.rows.RenumberEventsSince(kept, record.GetLostUpTo()) }
}

// MergeDiscarded makes the primary raise the group's record to the values in d, which may be nil.
// It orders no entry if the record has them.
func (m *Machine) MergeDiscarded(ctx context.Context, d *pb.Discarded) error {
	record := m.Discarded()
	if proto.Size(d) == 0 || proto.Equal(record, numbering.Merge(record, d)) {
		return nil
	}
	_, err := m.Propose(ctx, &pb.Command{Kind: &pb.Command_Rows{Rows: &pb.RowUpdate{Discarded: d}}})
	return err
}

// applyDiscarded merges d, which may be nil, into the record in step s.
func (m *Machine) applyDiscarded(s step, d *pb.Discarded) {
	// A read must not reveal the promoted state while a failover could still lose this entry.
	if d.GetPromotedEpoch() != 0 {
		m.visible.mark(s.orderNum, nil)
		if s.replayed {
			m.Verify(verify.Result{OrderNum: s.orderNum, IsPromotion: true})
		}
	}
	m.discarded.record.Store(numbering.Merge(m.Discarded(), d))
}

// RenumberEvents calls tables.DB.RenumberEvents at a primary that has logged its promotion, has no
// open turn, and does not serve yet. It then logs the promotion again, because a replica that has
// fetched a checkpoint since the first entry lacks the new numbers.
func (m *Machine) RenumberEvents(ctx context.Context, after orderstate.OrderNum) error {
	record := m.Discarded()
	m.rows.RenumberEvents(uint64(after), record.GetLostUpTo())

	d := &pb.Discarded{PromotedEpoch: record.GetPromotedEpoch()}
	_, err := m.Propose(ctx, &pb.Command{Kind: &pb.Command_Rows{Rows: &pb.RowUpdate{Discarded: d}}})
	return err
}
