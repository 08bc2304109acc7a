package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// Promote lifts the quarantine and makes this node the primary.
//
// The operator thereby declares this replica's state correct. Unless force is set, Promote fails if
// a peer that is not quarantined can serve.
func (n *Node) Promote(ctx context.Context, force bool) error {
	in := n.current()
	reason := n.quarantine.Reason()

	// A promotion overrides only the quarantine, and no other obstacle such as the never-primary
	// mark. in is nil before Serve, and reason is empty without a quarantine.
	if in != nil && !in.m.Standing().MayDefineState() {
		return membership.IneligibleError{Standing: in.m.Standing()}
	}
	if in == nil || reason == "" {
		return fmt.Errorf("replica: Promote: %s is not quarantined; use handover to change the primary", n.config.Name)
	}

	// If the mismatch occurred while restoring a snapshot file, there is no group to take over yet.
	// Let the file's replay finish, after which this replica creates the group as its primary.
	if in.recovering.Load() {
		defer in.liftQuarantine()()
		in.log.Warn("an operator promoted this quarantined replica", "quarantine", reason)

		// This incarnation ends with the replay, and the next one creates the group.
		for n.current() == in && ctx.Err() == nil && in.pause(member.RetryInterval) == nil {
			if err := in.checkReplay(); err != nil { // a new mismatch has quarantined the replica again
				return fmt.Errorf("replica: Promote: %w", err)
			}
		}

		if err := n.awaitLoaded(ctx); err != nil {
			return err
		}
		n.current().checkpointPromoted(ctx)
		return nil
	}

	if err := in.promote(ctx, force); err != nil {
		return fmt.Errorf("replica: Promote: %w", err)
	}
	in.log.Warn("an operator promoted this quarantined replica", "quarantine", reason)
	in.checkpointPromoted(ctx)
	return nil
}

// checkpointPromoted writes a checkpoint, or a restart would replay the log and quarantine the
// replica again.
func (in *incarnation) checkpointPromoted(ctx context.Context) {
	if !in.n.hasJournal() {
		return
	}

	// The promotion has succeeded, so the checkpoint continues even if the operator stops waiting.
	done := make(chan struct{})
	in.spawn(func() {
		defer close(done)
		at, _ := in.m.CheckpointDue()
		if _, err := in.writeCheckpoint(at, false); err != nil && in.ctx.Err() == nil {
			in.log.Warn("cannot checkpoint the promoted state", "err", err)
		}
	})
	select {
	case <-done:
	case <-ctx.Done():
	case <-in.ctx.Done():
	}
}

// promote carries out an operator's promotion of this quarantined replica: it suspends the
// quarantine, and waits until the replica serves as the primary. With force it does so even if a
// healthy peer could serve, and asks a running primary to hand over.
func (in *incarnation) promote(ctx context.Context, force bool) error {
	view, err := in.n.store.Read(ctx)
	if err != nil {
		return err
	}

	// A replica that has recovered an in-sync incarnation's journal is eligible in its place.
	me, _ := view.Replica(in.self.Name)
	isEligible := me.Member == in.self && view.Eligible(me)
	if !view.IsInSync(in.self) && !isEligible {
		return errors.New("the replica is not in-sync and may lack acknowledged requests; promote one that is")
	}

	// Prefer a peer whose state is not in doubt.
	if !force {
		if name := in.findEligiblePeer(ctx, view); name != "" {
			return fmt.Errorf("%s is in-sync and not quarantined; let it serve, or force the promotion", name)
		}
	}

	defer in.liftQuarantine()()
	for in.m.ServingPrimary() == nil {
		if err := in.checkReplay(); err != nil { // a new mismatch has quarantined the replica again
			return err
		}
		if ctx.Err() != nil {
			return errors.Join(context.Cause(ctx), err, in.m.PromotionDelay()) // err is from requestHandover
		}

		// Without force no request is needed: the replica campaigns, or a quarantined primary hands
		// over by itself.
		if force {
			err = in.requestHandover(ctx)
		}
		if err := in.pause(member.RetryInterval); err != nil {
			return err
		}
	}
	return nil
}

// liftQuarantine accepts what the operator has seen in the replica's status: either the replay of
// another version's log, or else the mismatches until resume is called.
func (in *incarnation) liftQuarantine() (resume func()) {
	if in.m.AcceptReplay() {
		return func() {}
	}
	return in.m.SuspendQuarantine()
}

// checkReplay returns an error if a replay that an operator has accepted has found a mismatch.
func (in *incarnation) checkReplay() error {
	if in.m.Quarantined() {
		return fmt.Errorf("%w: %s", member.ErrQuarantined, in.n.quarantine.Reason())
	}
	return nil
}

// findEligiblePeer returns the name of an in-sync peer that responds and can serve, or "".
func (in *incarnation) findEligiblePeer(ctx context.Context, view election.State) string {
	peers := slices.DeleteFunc(slices.Clone(view.Replicas), func(r election.Replica) bool {
		return r.Name == in.self.Name || !view.Eligible(r)
	})
	return in.poll(ctx, in.preVoteQuery(view.Epoch), peers...).Replacement()
}

// requestHandover asks the primary, if another replica is registered as such, to hand over to this
// one.
func (in *incarnation) requestHandover(ctx context.Context) error {
	view := in.m.View()
	primary, ok := view.Locate(view.Primary)
	if !ok || primary.Member == in.self {
		return nil
	}
	conn, err := in.peers.Conn(primary.PeerAddr)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, in.m.Timeouts().Transfer()) // the caller retries
	defer cancel()
	_, err = pb.NewAdminClient(conn).Handover(ctx, &pb.HandoverRequest{Group: in.n.group, To: in.self.Name})
	return err
}

// awaitPromotion reports that this quarantined replica cannot replace the primary, and waits
// briefly for an operator or for a primary of an epoch above epoch.
func (in *incarnation) awaitPromotion(epoch orderstate.Epoch) error {
	in.log.During(logs.Outage).RateLimited(in.n.clock(), slog.LevelError,
		"quarantined replica will not serve as primary",
		"quarantine", in.n.quarantine.Reason())
	ctx, cancel := context.WithTimeout(in.ctx, member.PollInterval)
	defer cancel()
	in.m.AwaitEligible(ctx, epoch)
	return context.Cause(in.ctx)
}

// offerPromotion registers this replica if the replay of a restore quarantines it, so that an
// operator can reach it, and fails the command with the reason. The old group is not replaced yet,
// so the recovery can also be repeated with another release. The returned function ends the
// incarnation.
func (in *incarnation) offerPromotion(view election.State) (end func()) {
	in.recovering.Store(true)
	done := make(chan struct{})
	go func() {
		defer close(done)
		if in.m.AwaitQuarantine(in.ctx) != nil {
			return
		}
		_ = in.awaitPromotion(0) // logs the remedy
		if err := in.register(view); err != nil {
			in.end(err)
			return
		}
		in.plan.report(fmt.Errorf("replica: the restore has stopped, because %s is quarantined: %s; to restore "+
			"with another release or file, restart the replica first", in.self.Name, in.n.quarantine.Reason()))
	}()
	return func() {
		in.end(errRecovered)
		<-done
	}
}
