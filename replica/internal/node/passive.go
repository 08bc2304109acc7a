package node

import (
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// refreshLoop periodically fetches a peer's checkpoint, to limit the log that a passive backup must
// retain and replay at a takeover.
func (in *incarnation) refreshLoop() {
	var notBefore time.Duration // the earliest time for a routine refresh
	avoid := ""
	for in.awaitTick(member.PollInterval) == nil {
		donor, req, due := in.m.RefreshDue(in.n.clock() >= notBefore, avoid)
		if !due {
			continue
		}
		took, err := in.refresh(donor, req)
		if avoid = ""; err != nil && in.ctx.Err() == nil {
			avoid = donor.Name
			in.log.Info("cannot refresh checkpoint from peer", "from", donor.Member.String(), "err", err)
		}
		notBefore = in.n.clock() + transferSpacing*took
	}
}

// transferSpacing is the pause between routine transfers, as a multiple of the last one's duration.
const transferSpacing = 10

// refresh fetches and adopts the donor's checkpoint, and returns the duration of the transfer.
func (in *incarnation) refresh(donor election.Replica, req *pb.FetchCheckpointRequest) (took time.Duration, err error) {
	ctx, timer, stop := withStallTimer(in.ctx, in.m.Timeouts().Transfer(), &errStalled)
	defer stop()
	sink, err := in.newSink()
	if err != nil {
		return 0, err
	}
	defer sink.Close()
	at, _ := in.m.CheckpointDue()
	req.ExecutedAtLeast = max(req.GetExecutedAtLeast(), uint64(at.Last)) // must cover the records it replaces
	began := in.n.clock()
	state, err := in.fetchCheckpoint(ctx, timer, sink, donor.PeerAddr, req, func(method string) error {
		began = in.n.clock() // exclude the time for which the donor is blocked
		return in.m.ReportRefreshBlocked(req, method)
	})
	took = in.n.clock() - began
	if err != nil {
		return took, err
	}
	timer.reset()
	ckpt := sink.Detach()
	err = in.m.AdoptCheckpoint(ctx, ckpt, orderstate.OrderNum(state.Header.GetExecuted()),
		orderstate.Epoch(req.GetEpoch()))
	if err != nil {
		_ = ckpt.Close()
		return took, err
	}
	in.commitFetched(sink, at)
	return took, nil
}

// restoreDeferred restores a passive backup's checkpoint into the service. A failure may leave the
// state partially restored, so handleRestoreError must retry or end the incarnation.
func (in *incarnation) restoreDeferred(state member.State, secret []byte) {
	began := in.n.clock()
	if err := in.restoreCheckpoint(state, secret); err != nil {
		in.handleRestoreError(err)
		return
	}
	in.m.EndRestore(in.n.clock() - began)
}

// handleRestoreError ends the incarnation after a failed Restore, or pauses before a retry if this
// replica may hold the last copy of the state.
func (in *incarnation) handleRestoreError(err error) {
	switch {
	case in.ctx.Err() != nil:
	case in.m.HasLastCopy():
		in.log.Error("cannot restore what may be the only copy of the state; retrying", "err", err)
		_ = in.pause(in.m.Timeouts().Step())
	default:
		in.end(err)
	}
}

func (in *incarnation) restoreCheckpoint(state member.State, secret []byte) error {
	ctx, timer, stop := withStallTimer(in.ctx, in.m.Timeouts().Transfer(), &errStalled)
	defer stop()
	ckpt, err := state.Checkpoint()
	if err != nil {
		return err
	}
	protocol, saved, err := executor.ReadHeader(ckpt.Header)
	if err != nil {
		return err
	}
	return in.restore(ctx, timer, secret, protocol.Executed, saved, ckpt)
}
