package simulation

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// slotMove records a mover's request that a group cede a slot. A request that has failed may still
// have taken effect.
type slotMove struct {
	slot        int
	generation  uint64
	from, to    string
	began       time.Duration
	isCeded     bool          // from has confirmed this request
	installedBy time.Duration // when a mover knew that this generation was installed, or 0
}

// ownership records when the groups may have lacked their slots.
type ownership struct {
	moves     []slotMove
	adoptedAt map[string]time.Duration // by group, when it last adopted suspended slots
}

// mayHaveLacked reports whether a group that has owned a slot may have lacked it during a call.
func (o ownership) mayHaveLacked(group string, id int, call span) bool {
	if call.from < o.adoptedAt[group] {
		return true
	}

	var returned uint64 // the last generation that the group had installed before the call
	for _, m := range o.moves {
		wasComplete := m.isCeded && m.installedBy != 0 && m.installedBy < call.from
		if m.slot == id && m.to == group && wasComplete {
			returned = max(returned, m.generation)
		}
	}
	return slices.ContainsFunc(o.moves, func(m slotMove) bool {
		return m.slot == id && m.from == group && m.generation > returned && m.began <= call.to
	})
}

// recordSlotMoves is the movers' client interceptor. Unlike mover.Config.OnMoved, it also sees the
// moves that a crash interrupts.
func (r *run) recordSlotMoves(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	began := r.elapsed()
	err := invoke(ctx, method, req, reply, conn, opts...)

	r.mu.Lock()
	defer r.mu.Unlock()
	o := &r.ownership
	switch req := req.(type) {
	case *pb.CedeSlotsRequest:
		isCeded := err == nil && !reply.(*pb.CedeSlotsResponse).GetAlreadyCeded()
		for _, s := range req.GetSlots() {
			o.moves = append(o.moves, slotMove{slot: int(s.GetId()), generation: s.GetGeneration(),
				from: req.GetGroup(), to: req.GetTo(), began: began, isCeded: isCeded})
		}
	case *pb.DropSlotsRequest: // a mover drops only slots that the target has installed
		for _, s := range req.GetSlots() {
			o.markInstalled(s, began)
		}
	}
	return err
}

func (o ownership) markInstalled(s *pb.Slot, now time.Duration) {
	for i, m := range o.moves {
		if m.slot == int(s.GetId()) && m.generation == s.GetGeneration() && m.installedBy == 0 {
			o.moves[i].installedBy = now
		}
	}
}

// recordAdoption records that a group may have had suspended slots until now.
func (r *run) recordAdoption(group string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.ownership.adoptedAt == nil {
		r.ownership.adoptedAt = map[string]time.Duration{}
	}
	r.ownership.adoptedAt[group] = r.elapsed()
}

// checkRowHasMoved checks that a stream was refused its row only if the row had left the group that
// the stream has named.
func (v *verifier) checkRowHasMoved(t StreamCall) {
	if !isInAnotherShard(t.Err) {
		return
	}
	v.rec.Coverage.add("a keyless stream was refused a row", 1)

	// A power cut can undo the installation of a slot, so that no request explains its absence.
	mayHaveLostSlot := v.rec.Plan.Disks == journal.Async && v.rec.Loss.Possible && v.rec.Loss.Damaged
	id := int(slot.Of(keyOf(t.Cell)))
	if !mayHaveLostSlot && !v.rec.Ownership.mayHaveLacked(t.Group, id, span{t.Began, t.Ended}) {
		v.failf("ownership: cell %d had not left the group %q: %v", t.Cell, t.Group, t)
	}
}
