package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/timeouts"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lifecycle"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

var errGroupRolledBack = errors.New("replica: the group's log lacks stable entries")

// proofOf returns the proof that the replica's own journal provides, which may be zero.
func (in *incarnation) proofOf(log *wal.Log) record.Proof {
	epoch := orderstate.EpochAt(log.Starts, log.Synced)
	if log.Err != nil || epoch == 0 {
		return record.Proof{}
	}
	return record.Proof{Holder: in.self.Name, Group: log.Owner.Group, Epoch: uint64(epoch),
		OrderNum: uint64(log.Synced)}
}

// proofLoop handles the discovery that this replica was elected with a log that lacks acknowledged
// writes, for example because its volume was restored from a backup. The evidence is a proof that
// another replica has published in the store. AwaitProof blocks until this log lacks the entry of
// such a proof. The member does not serve meanwhile.
func (in *incarnation) proofLoop() {
	for {
		r, err := in.m.AwaitProof(in.ctx)
		if err != nil {
			return
		}

		action, proof := r.Next()
		if in.m.AwaitsOperator() {
			in.log.During(logs.Outage).RateLimited(in.n.clock(), slog.LevelError,
				"group lacks acknowledged writes; refusing to serve",
				"holder", proof.Holder, "order_num", proof.OrderNum, "last", r.Log.Last, "remedy", member.ProofRemedy)
		}

		switch action {
		case lifecycle.RecordProof:
			// The group then stays stopped even if the replica that has the proof exits.
			in.recordProof(in.ctx, r.View, proof)
		case lifecycle.Resign:
			// End the incarnation, so that another takeover can wait for the missing entries. But a
			// primary that has already served may have new writes. Without a working journal, its
			// memory may be their only copy, so it keeps running until an operator chooses a
			// history.
			keepsState := in.n.hasJournal() && !in.m.HasJournalFailed()
			if r.TakingOver || keepsState {
				in.end(errGroupRolledBack)
			}
		}

		if in.pause(member.PollInterval) != nil {
			return
		}
	}
}

// recordProof makes one attempt to write p to the record that view shows. Its callers retry.
func (in *incarnation) recordProof(ctx context.Context, view election.State, p record.Proof) {
	ctx, cancel := context.WithTimeout(ctx, timeouts.StoreRequest)
	defer cancel()
	_ = in.n.store.Configure(ctx, view, p)
}

// acceptMissing records an operator's consent to the loss of the entries that r.Log lacks.
func (in *incarnation) acceptMissing(ctx context.Context, r lifecycle.Rollback) error {
	action, proof := r.Next()
	if action == lifecycle.Proceed {
		return errors.New("replica: force recovery: this replica has not rejected its journal as stale")
	}

	// The proof is from a later epoch only if the store was rolled back too.
	loss := record.AcceptLoss{Before: max(r.Epoch, proof.Epoch+1), CallsLost: in.m.MarkForced(true)}
	if err := in.acceptLoss(ctx, r.Epoch, loss); err != nil {
		return err
	}
	in.log.Warn("operator forced recovery from a stale journal; later writes are lost")
	return nil
}

// checkJoin returns an error if a joiner's journal has stable entries that the primary which sent
// start lacks. The joiner then records its proof, which stops the group.
func (in *incarnation) checkJoin(ctx context.Context, log *wal.Log, start *pb.EpochStart) error {
	proof := in.proofOf(log)
	starts := wire.StartsFromProto(start.GetEarlier())
	if lifecycle.MayReplaceJournal(proof, starts, in.m.View().Group) {
		return nil
	}
	view, err := in.n.store.ReadOnce(ctx) // the watch may not have delivered an operator's consent
	if err != nil || lifecycle.MayReplaceJournal(proof, starts, view.Group) {
		return err
	}
	if lifecycle.MayReplaceJournal(view.Group.Proof, starts, view.Group) { // nothing stops the group yet
		in.recordProof(ctx, view, proof)
	}
	return fmt.Errorf("%w: this replica keeps its journal, which has entry %d", errGroupRolledBack, proof.OrderNum)
}
