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

// stand decides whether to stand for election, and does: nobody in-sync hears the primary, and etcd
// still names the epoch that this replica knows (R8). It returns how it was elected; nil when there
// is, or may be, a primary to follow.
func (in *incarnation) campaign(epoch orderstate.Epoch, suspected time.Time) (*electionResult, error) {
	ctx, cancel := context.WithTimeout(in.ctx, member.LeaseDuration)
	defer cancel()
	known, err := in.m.AcknowledgedView()
	if err != nil {
		return nil, err
	}
	e := electionResult{Election: member.Election{Former: known.Primary}, suspected: suspected}
	if view := in.m.View(); view.Primary == in.self && view.Epoch > uint64(epoch) { // it was handed over to
		return in.electionOutcome(epoch, e)
	}
	vote := in.startPreVote(known)
	if in.pingPrimary(ctx, known) { // a connection can break without anyone dying
		vote.suspicion.ResetWait()
		return nil, nil
	}
	view, err := in.n.store.Read(ctx)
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
		// It was handed over to; or it stood before, didn't learn the outcome, and the transaction
		// took place later.
		return in.electionOutcome(epoch, e)
	case !view.Eligible(in.reg.Replica()):
		return nil, errEvicted
	case orderstate.Epoch(known.Epoch) > epoch:
		return nil, nil // another primary has asked meanwhile (R12.1): it is the former one that isn't heard
	// a store that was replaced or restored, or a primary that such a one has elected
	case view.Epoch < known.Epoch:
		return nil, in.pauseBeforeRetry(epoch,
			fmt.Errorf("replica: the store has epoch %d, and epoch %d was acknowledged", view.Epoch, known.Epoch))
	case view.Primary != known.Primary || view.Epoch > known.Epoch && in.pingPrimary(ctx, view):
		// Somebody else was elected; it will ask (R12.1). One that didn't, nor is heard now, has
		// died before it could.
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
	if err := in.n.store.Check(view); err != nil { // a peer has seen more
		return nil, in.pauseBeforeRetry(epoch, err)
	}
	keep := in.m.IsRecovering() || in.mustRetainPrimary(view, append(peers, in.self.Name))
	_, err = in.n.store.Elect(ctx, in.reg, view.Epoch, keep)
	switch {
	case err == nil || election.IsUnknown(err):
		return in.electionOutcome(epoch, e)
	case in.ctx.Err() != nil:
		return nil, context.Cause(in.ctx)
	// somebody was faster, or it was evicted, or the lease is being renewed: the next view says
	case errors.Is(err, election.ErrElectionLost), errors.Is(err, election.ErrNotInSync),
		errors.Is(err, election.ErrNotRegistered), errors.Is(err, election.ErrPrimary):
	default:
		in.log.RateLimited(in.n.clock(), slog.LevelWarn, "nobody leads, and the store doesn't elect this replica",
			"error", err)
	}
	return nil, in.pauseBeforeRetry(epoch, nil)
}

// yields gives the backups that execute a head start, if there are any: they have less to do before
// they take calls. It says whether one of them has asked within half a second.
func (in *incarnation) yieldToActiveBackup(view election.State) bool {
	if in.n.config.Standby == member.SemiActive {
		return false
	}
	for _, other := range view.InSync {
		if r, ok := view.Replica(other.Name); ok && r.Member == other && !r.Passive && other != view.Primary {
			ctx, cancel := context.WithTimeout(in.ctx, member.HeartbeatTimeout)
			defer cancel()
			return in.m.AwaitEpoch(ctx, orderstate.Epoch(view.Epoch)+1)
		}
	}
	return false
}

// electionOutcome reads how an election ended. From here on only this replica changes in-sync: the
// view before may lack a joiner that the former primary wrote at the last moment. And only now does
// it see its own election, since when the former one's authority runs out (R12.2).
func (in *incarnation) electionOutcome(epoch orderstate.Epoch, e electionResult) (*electionResult, error) {
	for {
		began := in.n.clock()
		ctx, cancel := context.WithTimeout(in.ctx, member.LeaseDuration)
		view, err := in.n.store.Read(ctx)
		cancel()
		if err == nil {
			if view.Primary != in.self {
				return nil, in.pauseBeforeRetry(epoch, nil)
			}
			e.Epoch, e.View, e.LeaseExpiry, e.ObservedAt, e.at = orderstate.Epoch(view.Epoch), view, began+member.LeaseDuration,
				in.n.clock(), time.Now()
			return &e, nil
		}
		if err := in.pauseBeforeRetry(epoch, err); err != nil {
			return nil, err
		}
	}
}

// elected says how this replica came to lead.
type electionResult struct {
	member.Election
	suspected time.Time
	at        time.Time
}

// hearsPrimary says whether the primary of a view answers, as such.
func (in *incarnation) pingPrimary(ctx context.Context, view election.State) bool {
	r, ok := view.Replica(view.Primary.Name)
	if !ok || r.Member != view.Primary || r.Member == in.self {
		return false
	}
	resp, _ := in.requestPreVote(ctx, r, view.Epoch)
	return resp.GetPrimaryConnected()
}

// hears asks a replica whether it hears the primary of an epoch. Without an error it has answered.
func (in *incarnation) requestPreVote(ctx context.Context, r election.Replica, epoch uint64) (*pb.PreVoteResponse, error) {
	peer, err := in.peers.client(r.PeerAddr)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, preVoteTimeout)
	defer cancel()
	resp, err := peer.PreVote(ctx, in.m.PreVoteRequest(epoch))
	in.m.ObserveStoreVersion(resp.GetStoreVersion())
	return resp, err
}

// awaitEpoch waits a little for a new primary's question (R12.1). One that doesn't come, from a
// primary that etcd names, is followed all the same: its answer to the stream says whether it still
// counts this replica.
func (in *incarnation) awaitEpoch(view election.State) error {
	ctx, cancel := context.WithTimeout(in.ctx, member.HeartbeatTimeout)
	defer cancel()
	in.m.AwaitPrimary(ctx, view)
	return context.Cause(in.ctx)
}

// keepsFormer reports whether the primary of view must stay in the in-sync set when it is replaced.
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
