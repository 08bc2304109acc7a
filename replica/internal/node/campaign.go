package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// campaign runs for election if the pre-vote confirms that the primary is unreachable and etcd
// shows no newer epoch. cause is the error that ended replication. It returns nil, nil if the
// replica should try to replicate again.
func (in *incarnation) campaign(epoch orderstate.Epoch, cause error) (*electionResult, error) {
	ctx, cancel := context.WithCancel(in.ctx)
	defer cancel()
	go func() { // a new primary would evict a backup that keeps waiting for the store
		in.m.AwaitEpoch(ctx, epoch+1)
		cancel()
	}()
	known, err := in.m.AcknowledgedView()
	if err != nil {
		return nil, err
	}
	e := electionResult{Election: member.Election{Former: known.Primary}, suspected: time.Now(),
		reason: in.describeLoss(cause)}
	if view := in.m.View(); view.Primary == in.self && view.Epoch > uint64(epoch) { // the primary handed over
		return in.electionOutcome(epoch, e)
	}
	vote := in.startPreVote(known, errors.Is(cause, errHeartbeatTimeout))
	if in.pingPrimary(ctx, known) { // only the connection failed
		vote.suspicion.ResetWait()
		return nil, nil
	}
	view, err := in.readWhilePrimaryIsDown(ctx, known)
	if storeguard.IsStale(err) {
		view.StoreError = err
		in.m.ObserveView(view)
	}
	if err != nil {
		vote.suspicion.ResetWait() // without etcd the primary could not have evicted this replica
		return nil, in.pauseBeforeRetry(epoch, err)
	}
	in.m.ObserveView(view)
	if known, err = in.m.AcknowledgedView(); err != nil {
		return nil, err
	}
	switch {
	case view.Primary == in.self:
		// Either the primary handed over, or an earlier campaign with an unknown outcome committed
		// late.
		return in.electionOutcome(epoch, e)
	case !view.Eligible(in.reg.Replica()):
		return nil, errEvicted
	case orderstate.Epoch(known.Epoch) > epoch:
		return nil, nil // a new primary has sent Prepare in the meantime
	// The store was replaced or rolled back.
	case view.Epoch < known.Epoch:
		return nil, in.pauseBeforeRetry(epoch,
			fmt.Errorf("replica: store has epoch %d, older than acknowledged epoch %d", view.Epoch, known.Epoch))
	case view.Primary != known.Primary || view.Epoch > known.Epoch && in.pingPrimary(ctx, view):
		// Another replica was elected and will send Prepare. (If that replica is already known and
		// unreachable, it has failed too, and the campaign continues.)
		return nil, in.awaitEpoch(view)
	}
	if in.m.ReplayBeforeCampaign() {
		return nil, in.pauseBeforeRetry(epoch, nil)
	}
	if in.m.Quarantined() {
		return nil, in.awaitPromotion(epoch)
	}
	if in.m.DefersToPeer(view) || in.yieldToActiveBackup(view) {
		return nil, in.pauseBeforeRetry(epoch, nil)
	}
	peers, vetoed := vote.pollPeers(ctx, view)
	if vetoed {
		vote.suspicion.ResetWait()
		if err := in.pauseBeforeRetry(epoch, nil); err != nil {
			return nil, err
		}
	}
	if vetoed || !vote.decide(ctx, view, len(peers)) {
		if vote.suspicion.WithdrawalDue() {
			return nil, in.withdraw(view)
		}
		return nil, context.Cause(in.ctx)
	}
	if err := in.n.store.Check(view); err != nil { // a peer has seen a newer store version
		return nil, in.pauseBeforeRetry(epoch, err)
	}
	if s := in.m.Standing(); !s.MayLead() {
		in.log.RateLimited(in.n.clock(), slog.LevelInfo, "not campaigning", "standing", s.String())
		return nil, in.pauseBeforeRetry(epoch, nil)
	}
	if in.acceptedStale.Load() && in.m.IsRecovering() { // the election makes the watermark obsolete
		if err := in.setForced(ctx, orderstate.Epoch(view.Epoch), true); err != nil {
			return nil, in.pauseBeforeRetry(epoch, err)
		}
	}
	keep := in.m.IsRecovering() || in.mustRetainPrimary(view, append(peers, in.self.Name))
	_, err = in.n.store.Elect(ctx, in.reg, view.Epoch, keep)
	switch {
	case err != nil && uint64(in.m.Status().Epoch) > view.Epoch: // another replica has won
	case err == nil || election.IsUnknown(err):
		return in.electionOutcome(epoch, e)
	case in.ctx.Err() != nil:
		return nil, context.Cause(in.ctx)
	// This replica lost the race, was evicted, or is renewing its registration. The retry finds out
	// which.
	case errors.Is(err, election.ErrElectionLost), errors.Is(err, election.ErrNotInSync),
		errors.Is(err, election.ErrNotRegistered), errors.Is(err, election.ErrPrimary), ctx.Err() != nil:
	default:
		in.log.RateLimited(in.n.clock(), slog.LevelWarn, "campaign failed; the group has no primary",
			"err", err)
	}
	return nil, in.pauseBeforeRetry(epoch, nil)
}

// readWhilePrimaryIsDown reads the store, but gives up if the primary of view responds again.
// During an outage of the store, the primary's lease depends on this backup reconnecting.
func (in *incarnation) readWhilePrimaryIsDown(ctx context.Context, view election.State) (election.State, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	in.spawn(func() {
		for !closedWithin(in.m.Timeouts().Heartbeat(), ctx.Done()) {
			if in.pingPrimary(ctx, view) {
				cancel()
			}
		}
	})
	return in.n.store.ReadOnce(ctx)
}

// yieldToActiveBackup delays the campaign of a passive or lagging backup if another, semi-active
// backup may take over faster. It reports whether a new epoch began within the heartbeat timeout.
func (in *incarnation) yieldToActiveBackup(view election.State) bool {
	if !in.m.Standing().IsSlowToServe() {
		return false
	}
	for _, other := range view.InSync {
		if r, ok := view.Replica(other.Name); ok && r.Member == other && !r.Passive && other != view.Primary &&
			other != in.self {
			ctx, cancel := context.WithTimeout(in.ctx, in.m.Timeouts().Failure())
			defer cancel()
			return in.m.AwaitEpoch(ctx, orderstate.Epoch(view.Epoch)+1)
		}
	}
	return false
}

// electionOutcome reads the store to learn whether this replica won. The read is needed even after
// a successful election: the earlier view may miss a joiner that the old primary added at the last
// moment. The wait for the old primary's lease to expire also starts at this read.
func (in *incarnation) electionOutcome(epoch orderstate.Epoch, e electionResult) (*electionResult, error) {
	for {
		began := in.n.clock()
		view, err := in.n.store.ReadOnce(in.ctx)
		if err == nil {
			if view.Primary != in.self {
				return nil, in.pauseBeforeRetry(epoch, nil)
			}
			in.m.RecordStoreRead(began, nil)
			e.Epoch, e.View = orderstate.Epoch(view.Epoch), view
			e.ReadAt, e.ObservedAt, e.at = began, in.n.clock(), time.Now()
			return &e, nil
		}
		if err := in.pauseBeforeRetry(epoch, err); err != nil {
			return nil, err
		}
	}
}

// electionResult describes an election that this replica won.
type electionResult struct {
	member.Election
	suspected time.Time
	at        time.Time
	reason    string // why the former primary was suspected
}

// pingPrimary reports whether the primary of view responds and still acts as primary.
func (in *incarnation) pingPrimary(ctx context.Context, view election.State) bool {
	r, ok := view.Locate(view.Primary)
	if !ok || r.Member == in.self || in.m.ShouldReplacePrimary() {
		return false
	}
	resp, _ := in.requestPreVote(ctx, r, view.Epoch)
	return resp.GetPrimaryConnected()
}

// requestPreVote asks r whether it is connected to the primary of epoch.
func (in *incarnation) requestPreVote(
	ctx context.Context, r election.Replica, epoch uint64,
) (*pb.PreVoteResponse, error) {
	peer, err := in.peers.client(r.PeerAddr)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, in.m.PreVoteTimeout())
	defer cancel()
	resp, err := peer.PreVote(ctx, in.m.PreVoteRequest(epoch))
	in.m.ObserveStoreVersion(resp.GetStoreVersion())
	return resp, err
}

// awaitEpoch briefly waits for the new primary's Prepare request. If none arrives, the backup
// connects anyway, and learns from the response whether it was evicted.
func (in *incarnation) awaitEpoch(view election.State) error {
	ctx, cancel := context.WithTimeout(in.ctx, in.m.Timeouts().Failure())
	defer cancel()
	in.m.AwaitPrimary(ctx, view)
	return context.Cause(in.ctx)
}

// mustRetainPrimary reports whether the primary of view must stay in-sync when it is replaced.
// That is so if too few replicas remain to acknowledge writes: its journal then stays one of the
// copies that MinInSync promises. Only the replicas named in responsive count, because a
// registration outlives its process.
func (in *incarnation) mustRetainPrimary(view election.State, responsive []string) bool {
	remaining := 0
	for _, r := range view.Replicas {
		if r.Name != view.Primary.Name && view.Eligible(r) && slices.Contains(responsive, r.Name) {
			remaining++
		}
	}
	return in.n.hasJournal() && max(remaining, 1) < in.n.config.MinInSync
}
