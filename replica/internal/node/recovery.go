package node

import (
	"context"
	"errors"
	"fmt"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lifecycle"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// openJournal reads the replica's own journal at the start of an incarnation. If step is
// StartRecover, it also restores the state, and sets in.recovery if that succeeds.
//
// It must precede register, which publishes the proof of the journal's last stable entry. A primary
// whose log lacks that entry has lost acknowledged writes.
func (in *incarnation) openJournal(view election.State, contents journal.Contents, step lifecycle.StartStep) error {
	// Show the progress in the status. The reports continue only if the state is recovered.
	in.beginRestart()
	in.startReason.Store(new("it is loading its journal"))
	defer func() {
		in.startReason.Store(nil)
		if in.recovery == nil {
			in.abandonRestart()
		}
	}()

	log, err := in.readJournal(contents, func() {})
	if own := in.n.config.Protocol; err != nil && view.Group.Protocol > own {
		return incompatibleProtocol(own, view.Group.Protocol) // the same error as without a journal
	}
	if err != nil {
		return err
	}
	defer log.Close()

	// A joiner needs these too: its proof can reveal that the group has lost acknowledged writes,
	// and a restart must not lift a quarantine.
	in.proof = in.proofOf(log)
	in.m.LoadQuarantine(log)
	if step.Action != lifecycle.StartRecover {
		return nil
	}

	err = in.recoverOwnJournal(view, log, step.InSync)

	// If this release cannot use the journal and no other replica can serve, show the cause for a
	// while before exiting. An operator might otherwise restore a snapshot over intact journals.
	if errors.As(err, new(*IncompatibleError)) && view.IsDown() {
		in.reportRefusal(err)
	}
	return err
}

// reportRefusal delays the exit of a replica whose journal refuses this release, and shows the
// cause in its status meanwhile. An operator would otherwise see only a group that is down, and
// might restore a snapshot over intact journals.
func (in *incarnation) reportRefusal(cause error) {
	delay := in.m.Timeouts().Recovery()
	in.log.Error("this release cannot use the journal; exiting", "err", cause, "exit_in", delay)
	in.startReason.Store(new(cause.Error()))
	in.refuseRestart()
	_ = in.pause(delay) // the caller returns cause in any case
}

// recoverOwnJournal restores the journal of an in-sync incarnation, on whose behalf this replica
// can then be elected. If the journal is unusable, it leaves in.recovery nil.
func (in *incarnation) recoverOwnJournal(view election.State, log *wal.Log, of election.Member) error {
	if err := in.n.checkCompatible(view); err != nil {
		return err
	}

	began := in.n.clock()
	rec, state, err := in.installJournal(in.ctx, log, view, installation{commit: in.claimJournal},
		func(rec *member.Recovery) error { return in.checkWatermark(view, rec.Last()) })
	switch {
	case in.ctx.Err() != nil:
		return context.Cause(in.ctx)
	case errors.As(err, new(*IncompatibleError)), errors.As(err, new(journalError)), errors.Is(err, format.ErrNewer):
		// The journal may be intact, so exit. A join would overwrite it.
		return err
	case errors.Is(err, errBelowWatermark):
		in.staleJournal.Store(true)
		in.log.During(logs.Outage).Error("journal of the only in-sync replica is stale; refusing to serve", "err", err,
			"remedy", "to keep the data, restart with the current directory, or stop all replicas and use "+
				"understudyctl snapshot restore with the newest directory; to discard "+
				"the missing writes, use understudyctl force-recover --accept-stale")
		return nil
	case err != nil:
		in.n.loadFailure.Store(&err)
		in.log.Error("cannot recover from journal; joining as a new replica", "err", err)
		return nil
	}

	if log.Copied {
		in.log.During(logs.Outage).Warn(
			"journal is a copy and may be stale; it must be compared with all in-sync replicas")
		in.soleCopy.Store(len(view.InSync) == 1)
	}

	rec.Staleness = member.Staleness{Copied: log.Copied, Behind: in.n.behind}
	in.m.ObserveView(view) // peers can ask for the standing from now on, which depends on the record
	rec.Start(state)
	in.feedPrefix(rec, log)
	in.recovery = rec
	in.recoveredFrom = of.Incarnation
	in.log.Info("recovered state from journal", "previous_incarnation", of.String(),
		"duration", in.n.clock()-began)
	return nil
}

// awaitRestartingPeers gives the peers time to restart before a recovered replica campaigns.
func (in *incarnation) awaitRestartingPeers() {
	if in.recovery != nil {
		ctx, cancel := context.WithTimeout(in.ctx, in.m.Timeouts().Confirmation())
		defer cancel()
		in.recovery.AwaitPeers(ctx)
	}
}

// errRecovered ends the incarnation that replayed an old group's journal. The next incarnation
// bootstraps a group with the resulting state.
var errRecovered = errors.New("replica: old journal replayed; bootstrapping the group from its state")

// recoverOldGroup restores and replays the source of the start plan, and returns the error
// that ends the incarnation. executeLoop must be running.
func (in *incarnation) recoverOldGroup(view election.State) error {
	old := in.plan.source

	// An operator may have to skip an entry that crashes the replay.
	in.spawn(func() {
		for view := range in.n.store.Watch(in.ctx) {
			in.guard.update(view)
		}
	})
	in.spawn(in.watchdog)

	in.beginRestart()
	contents, err := old.Load()
	if err != nil {
		return journalError{fmt.Errorf("replica: recover the group: %w", err)}
	}
	log, err := in.readJournal(contents, func() {})
	if err != nil {
		return err
	}
	defer log.Close()
	in.m.LoadQuarantine(log)
	defer in.offerPromotion(view)()

	rec, _, err := in.installJournal(in.ctx, log, view, installation{},
		func(*member.Recovery) error { return nil })
	var recovery *member.GroupRecovery
	if err == nil {
		recovery = member.NewGroupRecovery(rec)
		in.feedPrefix(rec, log)
		err = rec.ExecuteAll(in.ctx)
	}
	var state *pb.CheckpointHeader
	if err == nil {
		state, err = recovery.Finish(in.ctx)
	}
	switch {
	case in.ctx.Err() != nil:
		return context.Cause(in.ctx)
	case err != nil:
		in.n.loadFailure.Store(&err)
		return startError{fmt.Errorf("replica: recover the group: %w", err)}
	}

	in.n.recovered = state
	in.log.Info("replayed the old group's journal", "owner", contents.Owner.String(), "order_num", rec.Last())
	return errRecovered
}

// ForceRecover accepts the loss that req names, and returns the replicas that are still missing. If
// there are none, it waits until this replica is ready.
func (n *Node) ForceRecover(ctx context.Context, req *pb.ForceRecoverRequest) (missing []string, err error) {
	in := n.current()
	if in == nil {
		return nil, ErrNotRunning
	}
	missing, err = in.forceRecover(ctx, req)
	if err != nil || len(missing) > 0 {
		return missing, err
	}
	return nil, n.awaitLoaded(ctx)
}

// forceRecover accepts the loss that req names, and returns the replicas that are still missing.
func (in *incarnation) forceRecover(ctx context.Context, req *pb.ForceRecoverRequest) (missing []string, err error) {
	if req.GetAcceptStale() {
		// A journal is stale by a peer's proof, or by its own watermark. In the second case it was
		// not loaded, so another incarnation must load it.
		if !in.staleJournal.Load() {
			if err := in.acceptMissing(ctx, in.m.Rollback()); err != nil {
				return nil, err
			}
			return in.m.MissingJournals(), nil
		}
		in.log.Warn("operator forced recovery from a stale journal; later writes are lost")
		return nil, in.n.restartWith(ctx, in.m.View().Group.ID, &startPlan{Plan: lifecycle.Plan{AcceptStale: true}})
	}

	if missing, err = in.m.ForceRecover(req.GetReplica()); err == nil {
		in.log.Warn("operator forced recovery without a replica; its writes may be lost", "peer", req.GetReplica())
	}
	return missing, err
}

// acceptLoss marks the recovery as forced, and voids the proofs of the lost entries. See configure
// for epoch and for errors.
func (in *incarnation) acceptLoss(ctx context.Context, epoch uint64, loss record.AcceptLoss) error {
	return in.configure(ctx, epoch, loss, func(g election.Group) bool {
		return g.Forced && g.LossAcceptedBefore >= loss.Before && (g.CallsLost || !loss.CallsLost)
	})
}

// configure writes a setting to the group's record, and reads the record until isApplied confirms
// it. That read matters if etcd is rolled back later: this replica repairs the store from the last
// record that it has read. configure retries until ctx is done or the store has another epoch.
func (in *incarnation) configure(
	ctx context.Context, epoch uint64, setting record.Setting, isApplied func(election.Group) bool,
) error {
	for written := false; ; {
		view, err := in.n.store.ReadOnce(ctx)
		switch {
		case err != nil:
			// Retry after the pause below.
		case view.Epoch != epoch:
			// The setting was decided for one epoch, and may be wrong for the next.
			return election.ErrDeposed
		case written && isApplied(view.Group):
			in.m.ObserveView(view)
			return nil
		default:
			err = in.n.store.Configure(ctx, view, setting)
			written = err == nil
		}

		if err != nil && closedWithin(member.RetryInterval, ctx.Done()) {
			return context.Cause(ctx)
		}
	}
}

// finishForcedRecovery clears election.Group.Forced once no successor needs it. If the epoch ends
// first, the successor suspends the slots again. The flag means that an operator has accepted a
// loss of entries, and makes each new primary suspend the group's slots.
func (p *primaryLoop) finishForcedRecovery() {
	if p.primary.AwaitSuspended() != nil {
		return
	}
	isCleared := func(g election.Group) bool { return !g.Forced }
	if p.in.configure(p.primary.Ctx, uint64(p.primary.Epoch), record.Forced(false), isCleared) == nil {
		p.primary.ClearForced()
	}
}
