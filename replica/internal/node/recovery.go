package node

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/member"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// recoverOwnJournal restores the journal if there is no live primary and an incarnation that wrote
// it is still in-sync (the journal identity rule). This replica can then be elected on that
// incarnation's behalf. It must be called before register.
func (in *incarnation) recoverOwnJournal(view election.State, bootstrap bool) error {
	if !in.n.hasJournal() {
		return nil
	}
	contents, err := in.loadJournal()
	if err != nil {
		return err
	}
	if contents.Corrupt != nil {
		in.log.Error("journal is corrupt and was set aside", "err", contents.Corrupt)
	}
	has, wants := contents.Owner, in.owner(view.Group.ID, nil)
	switch {
	case has.Group == 0 || bootstrap:
		return nil
	case has.Group != wants.Group || has.Service != wants.Service || has.Replica != wants.Replica:
		return startError{fmt.Errorf("replica: %w; check the directory, the name and the etcd endpoints; to keep "+
			"the data of a group that etcd has lost, use understudyctl snapshot restore or replica.WithRecoverFrom; "+
			"to join the current group without this data, move the directory away",
			&journal.OwnerError{Has: has, Wants: wants})}
	}
	log := wal.Read(contents, func() {})
	defer log.Close()
	in.m.LoadQuarantine(log)
	at := slices.IndexFunc(view.InSync, func(m election.Member) bool { return m.Name == in.self.Name })
	if at >= 0 && !contents.IsEmpty() && !slices.Contains(contents.Incarnations, view.InSync[at].Incarnation) {
		in.log.Warn("journal is from an earlier incarnation and cannot be used for a takeover",
			"in_sync", view.InSync[at].String())
	}
	if at < 0 || !slices.Contains(contents.Incarnations, view.InSync[at].Incarnation) {
		return nil
	}
	if in.hasLivePrimary(view) {
		in.recoverySkipped = true
		return nil
	}
	if err := in.n.config.checkCompatible(view); err != nil {
		return err
	}
	began := in.n.clock()
	rec, state, err := in.installJournal(in.ctx, log, view, installation{commit: in.claimJournal},
		func(rec *member.Recovery) error { return in.checkWatermark(view, rec.Last()) })
	switch {
	case in.ctx.Err() != nil:
		return context.Cause(in.ctx)
	case errors.As(err, new(*MismatchError)), errors.As(err, new(journalError)):
		return err
	case errors.Is(err, errBelowWatermark):
		in.staleJournal.Store(true)
		in.log.Error("journal of the only in-sync replica is stale; refusing to serve", "err", err,
			"remedy", "to keep the data, restart with the current directory, or stop all replicas and use "+
				"understudyctl snapshot restore (or replica.WithRecoverFrom) with the newest directory; to discard "+
				"the missing writes, use understudyctl force-recover --accept-stale (or replica.WithForceRecovery)")
		return nil
	case err != nil:
		in.log.Error("cannot recover from journal; joining as a new replica", "err", err)
		return nil
	}
	if contents.Copied {
		in.log.Warn("journal is a copy and may be stale; it must be compared with all in-sync replicas")
		if in.plan.acceptStale && len(view.InSync) == 1 { // no peer can supply a move that the copy lacks
			in.acceptedStale.Store(true)
		}
	}
	rec.Staleness = member.Staleness{Copied: contents.Copied, Behind: in.n.behind}
	rec.Start(state)
	in.recovery, in.recoveredFrom = rec, view.InSync[at].Incarnation
	in.log.Info("recovered state from journal", "previous_incarnation", view.InSync[at].String(),
		"duration", in.n.clock()-began)
	return nil
}

// hasLivePrimary reports whether the primary of view responds and has completed its takeover. A
// takeover in progress may be waiting for this replica's journal.
func (in *incarnation) hasLivePrimary(view election.State) bool {
	r, ok := view.Locate(view.Primary)
	if !ok {
		return false
	}
	peer, err := in.peers.client(r.PeerAddr)
	if err != nil {
		return false
	}
	ctx, cancel := context.WithTimeout(in.ctx, in.m.Timeouts().Step())
	defer cancel()
	resp, err := peer.PreVote(ctx, &pb.PreVoteRequest{}, grpc.WaitForReady(false))
	// The epoch is older if the replica has yet to begin its takeover, and newer if it was deposed.
	return err == nil && resp.GetReplica() == r.Name && resp.GetIncarnation() == r.Incarnation &&
		resp.GetAcknowledgedEpoch() == view.Epoch && !resp.GetTakingOver()
}

var errRecoveryNeeded = errors.New("replica: the primary stopped serving, and a takeover may need this journal")

// watchLivePrimary ends an incarnation that skipped recovery if the primary stops serving before it
// accepts the join. The next incarnation then recovers the journal. Otherwise this replica would
// wait for a takeover that waits for its journal. Once the primary has accepted the join, a failure
// of the replication stream ends the incarnation.
func (in *incarnation) watchLivePrimary() {
	for in.pause(in.m.Timeouts().Failure()) == nil {
		if _, retained := in.retainedIncarnation(); !retained || in.joinAccepted.Load() {
			return
		}
		if !in.hasLivePrimary(in.m.View()) && !in.joinAccepted.Load() {
			in.end(errRecoveryNeeded)
		}
	}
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
	if err := in.checkCanBootstrap(); err != nil { // before any side effect
		return err
	}
	old := in.plan.source
	in.guard.history = loadCrashHistory(old, in.n.wall())
	in.spawn(func() {
		for view := range in.n.store.Watch(in.ctx) {
			in.guard.update(view)
		}
	})
	in.spawn(in.watchdog)
	contents, err := old.Load()
	if err != nil {
		return journalError{fmt.Errorf("replica: WithRecoverFrom: %w", err)}
	}
	log := wal.Read(contents, func() {})
	defer log.Close()
	in.m.LoadQuarantine(log)
	defer in.offerPromotion(view)()
	rec, deferred, err := in.installJournal(in.ctx, log, view, installation{},
		func(*member.Recovery) error { return nil })
	var recovery *member.GroupRecovery
	if err == nil {
		recovery = member.NewGroupRecovery(rec, wal.NewWriter(old, in.memory.Limit()))
		err = rec.ExecuteAll(in.ctx, deferred)
	}
	var state *pb.CheckpointHeader
	if err == nil {
		state, err = recovery.Finish(in.ctx)
	}
	switch {
	case in.ctx.Err() != nil:
		return context.Cause(in.ctx)
	case err != nil:
		return startError{fmt.Errorf("replica: recover the group: %w", err)}
	}
	in.n.recovered = state
	in.log.Info("replayed the old group's journal", "owner", contents.Owner.String(), "order_num", rec.Last())
	return errRecovered
}

// forceRecover accepts the loss that req names, and returns the replicas that are still missing.
func (in *incarnation) forceRecover(ctx context.Context, req *pb.ForceRecoverRequest) (missing []string, err error) {
	if req.GetAcceptStale() {
		if !in.staleJournal.Load() {
			return nil, errors.New("replica: force recovery: this replica has not rejected its journal as stale")
		}
		in.log.Warn("operator forced recovery from a stale journal; later writes are lost")
		return nil, in.n.restartWith(ctx, in.m.View().Group.ID, &startPlan{acceptStale: true})
	}
	if missing, err = in.m.ForceRecover(req.GetReplica()); err == nil {
		in.log.Warn("operator forced recovery without a replica; its writes may be lost", "peer", req.GetReplica())
	}
	return missing, err
}

// setForced writes election.Group.Forced and reads it back, so that a repair of the store keeps it.
// It retries until ctx is done or the store has another epoch.
func (in *incarnation) setForced(ctx context.Context, epoch orderstate.Epoch, forced bool) error {
	for written := false; ; {
		view, err := in.n.store.ReadOnce(ctx)
		switch {
		case err != nil:
		case view.Epoch != uint64(epoch):
			return election.ErrDeposed
		case written && view.Group.Forced == forced:
			return nil
		default:
			err = in.n.store.Configure(ctx, view, record.Forced(forced))
			written = err == nil
		}
		if err != nil && closedWithin(member.RetryInterval, ctx.Done()) {
			return context.Cause(ctx)
		}
	}
}

// finishForcedRecovery clears election.Group.Forced once no successor needs it. If the epoch ends
// first, the successor suspends the slots again.
func (p *primaryLoop) finishForcedRecovery() {
	if p.primary.AwaitSuspended() == nil && p.in.setForced(p.primary.Ctx, p.primary.Epoch, false) == nil {
		p.primary.ClearForced()
	}
}
