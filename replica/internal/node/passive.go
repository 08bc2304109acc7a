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
func (in *incarnation) pulls() {
	t := time.NewTicker(member.Heartbeat)
	defer t.Stop()
	var rests time.Duration // until then, by the clock
	avoid := ""
	for {
		select {
		case <-t.C:
		case <-in.ctx.Done():
			return
		}
		donor, asks, due := in.m.RefreshDue(in.n.clock() >= rests, avoid)
		if !due {
			continue
		}
		took, err := in.pull(donor, asks)
		if avoid = ""; err != nil && in.ctx.Err() == nil {
			avoid = donor.Name
			in.log.Info("can't take the state of another replica yet", "from", donor.Member.String(), "error", err)
		}
		rests = in.n.clock() + restsFor*took
	}
}

// restsFor is for how many times as long as a transfer took a passive backup begins no other.
const restsFor = 10

// pull takes a donor's state once, and says how long its transfer took.
func (in *incarnation) pull(donor election.Replica, asks *pb.SnapshotRequest) (took time.Duration, err error) {
	ctx, p, stop := withPatience(in.ctx, member.TransferSilence, &errStalled)
	defer stop()
	spool, err := in.newIncoming()
	if err != nil {
		return 0, err
	}
	defer spool.Close()
	at, _ := in.m.CutDue()
	asks.ExecutedAtLeast = max(asks.GetExecutedAtLeast(), uint64(at.Last)) // it replaces what the journal has by now
	began := in.n.clock()
	state, err := in.receive(ctx, p, spool, donor.PeerAddr, asks, func(method string) error {
		began = in.n.clock() // it begins when the donor doesn't wait any more
		return in.m.ReportRefreshBlocked(asks, method)
	})
	took = in.n.clock() - began
	if err != nil {
		return took, err
	}
	p.moved()
	whole := spool.Leave()
	err = in.m.AdoptCheckpoint(ctx, whole, orderstate.OrderNum(state.History.GetExecuted()),
		orderstate.Epoch(asks.GetEpoch()))
	if err != nil {
		_ = whole.Close()
		return took, err
	}
	in.pulled(spool, at)
	return took, nil
}

// loads gives the application the state that a passive backup has. After an error it may have half
// of that: so this life ends then, unless nobody else may have the state. Then it tries again and
// again.
func (in *incarnation) loads(state member.State, secret []byte) {
	began := in.n.clock()
	if err := in.load(state, secret); err != nil {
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
		_ = in.pause(member.Silence)
	default:
		in.end(err)
	}
}

func (in *incarnation) load(state member.State, secret []byte) error {
	ctx, p, stop := withPatience(in.ctx, member.TransferSilence, &errStalled)
	defer stop()
	whole, err := state.Cut()
	if err != nil {
		return err
	}
	past, replies, err := executor.ReadHistory(whole.History)
	if err != nil {
		return err
	}
	return in.restore(ctx, p, secret, past.Executed, replies, whole)
}
