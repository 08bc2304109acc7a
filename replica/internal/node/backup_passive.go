package node

import (
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/transfer"
)

// refreshLoop periodically fetches a peer's checkpoint, to limit the log that a passive backup must
// retain and replay at a takeover.
//
// A refresh is due when the backlog reaches 1 s of the primary's execution time, 16,384 turns,
// 64 MiB, a quarter of the log's memory, or an age of 10 s. To spare the donor, the backup then
// pauses, unless its log is half full.
func (in *incarnation) refreshLoop() {
	var notBefore time.Duration // the earliest time for a routine refresh
	avoid := ""
	for in.awaitNextPeriod(member.PollInterval) == nil {
		donor, req, due := in.m.RefreshDue(in.n.clock() >= notBefore, avoid)
		if !due {
			continue
		}

		// After a failure, the next attempt prefers another donor.
		took, err := in.refresh(donor, req)
		avoid = ""
		if err != nil && in.ctx.Err() == nil {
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
	ctx, timer, stop := transfer.WithStallTimer(in.ctx, in.m.Timeouts().Transfer(), transfer.ErrStalled)
	defer stop()

	at, _ := in.m.CheckpointDue()
	req.ExecutedAtLeast = max(req.GetExecutedAtLeast(), uint64(at.Last)) // must cover the records it replaces
	began := in.n.clock()
	staged, err := in.fetchCheckpoint(ctx, timer, donor.PeerAddr, req, func(method string) error {
		began = in.n.clock() // exclude the time for which the donor is blocked
		return in.m.ReportRefreshBlocked(req, method)
	})
	took = in.n.clock() - began
	if err != nil {
		return took, err
	}
	defer staged.Close()

	// Check the checkpoint before it replaces any of the log.
	timer.Reset()
	c, err := staged.Checkpoint()
	if err != nil {
		return took, err
	}
	if err := in.checkSchema(c); err != nil { // this backup could never take over, and the donor has the state
		in.end(err)
		return took, err
	}
	if in.n.config.Standby == member.Cold {
		if err := in.measureHeld(ctx, timer, c); err != nil {
			return took, err
		}
	}

	// The member owns the checkpoint from now on, unless it refuses it.
	held := staged.Detach()
	err = in.m.AdoptCheckpoint(ctx, held, orderstate.OrderNum(c.Header.GetExecuted()), orderstate.Epoch(req.GetEpoch()))
	if err != nil {
		_ = held.Close()
		return took, err
	}

	// Shorten the journal too, if there is one. A failure loses nothing, because it keeps its log.
	if staged.Uncommitted != nil {
		if err := in.commitCheckpoint(in.ctx, staged.Uncommitted, at); err != nil && in.ctx.Err() == nil {
			in.log.Warn("cannot write checkpoint", "err", err)
		}
	}
	return took, nil
}

// restoreDeferred installs the checkpoint that a passive backup holds. After a failure the member
// offers a checkpoint again, unless the incarnation has ended.
func (in *incarnation) restoreDeferred(held member.Staged, secret []byte) {
	began := in.n.clock()
	ctx, timer, stop := transfer.WithStallTimer(in.ctx, in.m.Timeouts().Transfer(), transfer.ErrStalled)
	defer stop()
	how := installation{secret: secret, timer: timer, deferred: true}
	if _, err := in.install(ctx, held.(*transfer.Staged), how); err == nil {
		in.m.EndRestore(in.n.clock() - began)
	}
}
