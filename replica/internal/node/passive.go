package node

import (
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// pulls takes states of other replicas, when they are due (R16).
func (in *incarnation) refreshLoop() {
	t := time.NewTicker(member.HeartbeatInterval)
	defer t.Stop()
	var notBefore time.Duration // until then, by the clock
	avoid := ""
	for {
		select {
		case <-t.C:
		case <-in.ctx.Done():
			return
		}
		donor, req, due := in.m.RefreshDue(in.n.clock() >= notBefore, avoid)
		if !due {
			continue
		}
		took, err := in.refresh(donor, req)
		if avoid = ""; err != nil && in.ctx.Err() == nil {
			avoid = donor.Name
			in.log.Info("can't take the state of another replica yet", "from", donor.Member.String(), "error", err)
		}
		notBefore = in.n.clock() + transferSpacing*took
	}
}

// restsFor is for how many times as long as a transfer took a passive backup begins no other.
const transferSpacing = 10

// pull takes a donor's state once, and says how long its transfer took.
func (in *incarnation) refresh(donor election.Replica, req *pb.FetchCheckpointRequest) (took time.Duration, err error) {
	ctx, timer, stop := withStallTimer(in.ctx, member.TransferTimeout, &errStalled)
	defer stop()
	sink, err := in.newSink()
	if err != nil {
		return 0, err
	}
	defer sink.Close()
	at, _ := in.m.CheckpointDue()
	req.ExecutedAtLeast = max(req.GetExecutedAtLeast(), uint64(at.Last)) // it replaces what the journal has by now
	began := in.n.clock()
	state, err := in.fetchCheckpoint(ctx, timer, sink, donor.PeerAddr, req, func(method string) error {
		began = in.n.clock() // it begins when the donor doesn't wait any more
		return in.m.ReportRefreshBlocked(req, method)
	})
	took = in.n.clock() - began
	if err != nil {
		return took, err
	}
	timer.reset()
	ckpt := sink.Detach()
	err = in.m.AdoptCheckpoint(ctx, ckpt, orderstate.OrderNum(state.History.GetExecuted()),
		orderstate.Epoch(req.GetEpoch()))
	if err != nil {
		_ = ckpt.Close()
		return took, err
	}
	in.commitFetched(sink, at)
	return took, nil
}

// loads gives the application the state that a passive backup has. After an error it may have half
// of that: so this life ends then, unless nobody else may have the state. Then it tries again and
// again.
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
		in.log.Error("can't restore the state, which no other replica has: trying again", "error", err)
		_ = in.pause(member.HeartbeatTimeout)
	default:
		in.end(err)
	}
}

func (in *incarnation) restoreCheckpoint(state member.State, secret []byte) error {
	ctx, timer, stop := withStallTimer(in.ctx, member.TransferTimeout, &errStalled)
	defer stop()
	ckpt, err := state.Checkpoint()
	if err != nil {
		return err
	}
	protocol, saved, err := executor.ReadHistory(ckpt.History)
	if err != nil {
		return err
	}
	return in.restore(ctx, timer, secret, protocol.Executed, saved, ckpt)
}
