package node

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

const (
	// repairDelay is how long the store must be stale before the primary overwrites it. In that
	// time every running replica registers in the restored store, so that the primary can ask it.
	repairDelay = 10 * time.Second
	// repairInterval is the pause between two attempts, and repairTimeout bounds each.
	repairInterval = time.Second
	repairTimeout  = 5 * time.Second
)

// storeRepairer writes the primary's record back into a store that was rolled back. It runs on the
// goroutine that evicts, so it cannot undo a concurrent eviction.
type storeRepairer struct {
	in      *incarnation
	primary *member.Primary
	next    time.Duration // of the next attempt; 0 while the store is trusted
}

// poll attempts a repair if one is due. The first attempt waits for repairDelay, so that all
// running replicas can register in the restored store. s.next is 0 until the store is found stale.
func (s *storeRepairer) poll() {
	switch now := s.in.n.clock(); {
	case !s.in.m.StoreIsStale():
		s.next = 0
	case s.next == 0:
		s.next = now + repairDelay
	case now >= s.next:
		if err := s.repair(); err != nil {
			s.in.log.During(logs.Outage).RateLimited(now, slog.LevelError,
				"cannot repair the group's record in the store", "err", err)
		}
		s.next = s.in.n.clock() + repairInterval
	}
}

// repair overwrites a stale record if this primary is certain that it was not deposed in the
// history that the store has lost. Only a member could have succeeded it, so all must respond.
func (s *storeRepairer) repair() error {
	ctx, cancel := context.WithTimeout(s.primary.Ctx, repairTimeout)
	defer cancel()
	store := s.in.n.store
	view := s.in.m.View()
	stale, err := store.Election.Read(ctx)
	if err != nil {
		return err
	}
	if stale.Group.ID != view.Group.ID || stale.Primary.IsZero() || store.Check(stale) == nil {
		return nil // not a rollback: an operator may have removed the group on purpose
	}
	if stale.Epoch > uint64(s.primary.Epoch) {
		return storeguard.ErrDiverged // do not contact the peers: this replica's store version would stop their primary
	}

	// The new record needs a revision above all that the peers have seen, or they would reject it.
	claim, members := s.primary.Claim()
	poll := s.in.poll(ctx, s.in.versionQuery(s.in.m.Timeouts().Step()),
		s.in.others(stale.Replicas, view.Addressable())...)
	for _, r := range poll {
		claim.Revision = max(claim.Revision, r.StoreRevision)
	}
	for _, m := range members {
		if !poll.Confirms(m) {
			return fmt.Errorf("replica: no confirmation of the epoch from %v; reconnect that replica, use "+
				"understudyctl reattach, or restore the store's latest data if no group in it has continued", m)
		}
	}

	if err := store.Reassert(ctx, stale, claim); err != nil {
		return err
	}
	s.in.log.Warn("repaired the group's record in a store that was rolled back", "epoch", claim.Epoch,
		"stale_epoch", stale.Epoch, "in_sync", fmt.Sprint(claim.InSync), "stale_in_sync", fmt.Sprint(stale.InSync))
	return nil
}

// checkEpoch returns an error if this replica knows of a later epoch. After a gap in its
// reads of the store it asks the other replicas first: an election and a rollback that both fall
// into the gap leave no trace in the store. Without a gap it does not wait.
func (p *primaryLoop) checkEpoch() error {
	in := p.in
	e := uint64(p.primary.Epoch)
	if p.primary.HasRecentGap() {
		in.poll(p.primary.Ctx, in.versionQuery(in.m.PreVoteTimeout()), in.others(in.m.View().Addressable())...)
	}
	if latest := in.n.store.Known().Epoch; latest > e {
		return fmt.Errorf("replica: epoch %d was superseded by epoch %d", e, latest)
	}
	return nil
}
