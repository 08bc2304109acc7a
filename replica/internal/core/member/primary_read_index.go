package member

import (
	"context"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// readIndex makes a read that an entry replica has forwarded linearizable, as in Raft (the read
// index rule). It waits until the entries ordered so far are committed, and until the backups have
// confirmed that this replica is still the primary. They do so by returning a new number, the read
// round.
//
// It returns the last committed entry. midStream marks a read of a stream that is already open. It
// acquires mu.
func (pr *Primary) readIndex(ctx context.Context, midStream bool) (*pb.Acknowledgement, error) {
	m := pr.m
	p := pr.state
	m.mu.Lock()
	defer m.mu.Unlock()

	// Below the floor, the round would wait for a failed member. Refuse a new call, but let an open
	// stream wait rather than end it.
	if err := pr.Backups.floorError(); err != nil && !midStream {
		return nil, err
	}
	if pr.isOver() || !pr.serving {
		return nil, ErrNotPrimary
	}

	// The read may see any entry ordered so far, and must not return a write that a failover can
	// undo. The round travels meanwhile.
	round := pr.beginRound()
	if last := p.Last(); pr.committed() < last {
		m.notify(changes{Changes: orderstate.Changes{Push: true}})
		if m.awaitReplication(ctx, func() bool { return pr.isOver() || pr.committed() >= last }) != nil {
			return nil, WaitError(ctx)
		}
	}

	// The primary lease is not enough here. A takeover does not wait for the sessions of entry
	// replicas, so a successor can acknowledge writes before the lease ends, and the read would
	// miss them. A backup that returns the round had not taken over when the read arrived.
	err := m.awaitBackups(ctx, func() bool { return pr.isOver() || pr.confirmedRound() >= round })
	if err != nil || pr.isOver() {
		return nil, WaitError(ctx)
	}
	return &pb.Acknowledgement{Epoch: uint64(p.Epoch()), OrderNum: uint64(pr.committed())}, nil
}

// VerifyPrimary returns nil if no successor had begun to serve when it was called. A valid lease
// does not show that, because a successor serves as soon as all clients have moved to it. Callers
// must check the lease too: only the lease accounts for a rival that a stale store has elected.
//
// It normally takes one read round. If a backup does not answer, it waits for the next read of the
// store instead. It returns ErrNotPrimary if ctx or the epoch ends first. It acquires mu.
func (pr *Primary) VerifyPrimary(ctx context.Context) error {
	m := pr.m
	m.mu.Lock()
	defer m.mu.Unlock()
	if pr.isOver() {
		return ErrNotPrimary
	}

	v := verification{at: m.Clock(), round: pr.beginRound()}
	err := m.awaitBackups(ctx, func() bool { return pr.isOver() || pr.isVerified(v) })
	if err != nil || pr.isOver() {
		return ErrNotPrimary
	}
	return nil
}

// A verification waits for a proof that no successor was serving at a given time: a read round, or
// a read of the store, that began at that time or later. The zero value waits for nothing.
type verification struct {
	at    time.Duration
	round orderstate.ReadRound
}

func (pr *Primary) isVerified(v verification) bool {
	return v.round == 0 || pr.confirmedRound() >= v.round || pr.lease.RulesOutSuccessorAt(v.at)
}

func (pr *Primary) committed() orderstate.OrderNum { return pr.Backups.tracker.Committed(pr.m.floor()) }

func (pr *Primary) confirmedRound() orderstate.ReadRound {
	return pr.Backups.tracker.ConfirmedRound(pr.m.floor())
}

// beginRound begins a read round, and sends it to the backups.
func (pr *Primary) beginRound() orderstate.ReadRound {
	round := pr.state.BeginRound()
	for _, bs := range pr.Backups.streams {
		bs.scheduleRound()
	}
	return round
}

// scheduleRound wakes the sender if a read round is unsent. It first lets the backup return the
// previous one, so that the reads that arrive in the meantime share one message.
func (bs *BackupStream) scheduleRound() {
	isInFlight := bs.returnedRound < bs.sentRound
	if !isInFlight && bs.sentRound < bs.Primary.state.LastRound() {
		signal(bs.out.wake)
	}
}

// sendRound adds the newest read round to resp. Every message has it, so a new stream repeats a
// round that its predecessor has lost.
func (bs *BackupStream) sendRound(resp *pb.ReplicateResponse) {
	bs.sentRound = bs.Primary.state.LastRound()
	resp.ReadRound = uint64(bs.sentRound)
}

// receiveRound is the backup's side of sendRound.
func (u *Upstream) receiveRound(resp *pb.ReplicateResponse) {
	if round := orderstate.ReadRound(resp.GetReadRound()); round > u.round {
		u.round = round
		u.scheduleAck()
	}
}

// acknowledgeRound processes the read round in a message that acknowledges the primary's epoch.
func (bs *BackupStream) acknowledgeRound(req *pb.ReplicateRequest) {
	pr := bs.Primary
	bs.returnedRound = orderstate.ReadRound(req.GetReadRound())
	bs.scheduleRound()

	if bs.returnedRound <= pr.state.AcknowledgedRound(bs.peer.ID) {
		return
	}

	before := pr.confirmedRound()
	ch := pr.state.AcknowledgeRound(bs.peer.ID, pr.Epoch, bs.returnedRound)

	// Wake the reads that this round confirms.
	if ch.Replies || pr.confirmedRound() > before {
		pr.m.notify(changes{acked: true})
	}
}
