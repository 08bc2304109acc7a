package node

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/member"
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

// poll attempts a repair if one is due.
func (s *storeRepairer) poll() {
	switch now := s.in.n.clock(); {
	case !s.in.m.StoreIsStale():
		s.next = 0
	case s.next == 0:
		s.next = now + repairDelay
	case now >= s.next:
		if err := s.repair(); err != nil {
			s.in.log.RateLimited(now, slog.LevelError, "cannot repair the group's record in the store", "err", err)
		}
		s.next = s.in.n.clock() + repairInterval
	}
}

// repair overwrites a stale record if this primary is certain that it was not deposed in the
// history that the store has lost. Only a member could have succeeded it, so all must respond.
func (s *storeRepairer) repair() error {
	ctx, cancel := context.WithTimeout(s.primary.Ctx, repairTimeout)
	defer cancel()
	store, view := s.in.n.store, s.in.m.View()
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
	claim, members := s.primary.Claim()
	replicas := slices.Concat(stale.Replicas, view.Addressable())
	responses := s.in.exchangeStoreVersions(ctx, replicas, s.in.m.Timeouts().Step())
	for _, resp := range responses {
		claim.Revision = max(claim.Revision, resp.GetStoreVersion().GetRevision())
	}
	for _, m := range members {
		if !s.in.hasConfirmed(m, replicas, responses) {
			return fmt.Errorf("replica: no confirmation of the epoch from %v; reconnect that replica, restore "+
				"the store's latest data, or use understudyctl reattach", m)
		}
	}
	if err := store.Reassert(ctx, stale, claim); err != nil {
		return err
	}
	s.in.log.Warn("repaired the group's record in a store that was rolled back", "epoch", claim.Epoch,
		"stale_epoch", stale.Epoch, "in_sync", fmt.Sprint(claim.InSync), "stale_in_sync", fmt.Sprint(stale.InSync))
	return nil
}

// hasConfirmed reports whether the responses prove that m holds no unknown later epoch. Either m
// itself responded, or a new process has its address and there is no journal in which such an epoch
// could have survived.
func (in *incarnation) hasConfirmed(
	m election.Member, replicas []election.Replica, responses map[string]*pb.PreVoteResponse,
) bool {
	return slices.ContainsFunc(replicas, func(r election.Replica) bool {
		resp := responses[r.PeerAddr]
		return resp.GetReplica() == m.Name &&
			(resp.GetIncarnation() == m.Incarnation || r.Member == m && !in.n.hasJournal())
	})
}

// exchangeStoreVersions sends the local store version to the given replicas and learns theirs. It
// returns the responses that arrive within the timeout, by peer address.
func (in *incarnation) exchangeStoreVersions(
	ctx context.Context, replicas []election.Replica, timeout time.Duration,
) map[string]*pb.PreVoteResponse {
	return in.pollReplicas(ctx, in.m.PreVoteRequest(0), replicas, timeout)
}

// pollReplicas is like exchangeStoreVersions, but sends req.
func (in *incarnation) pollReplicas(
	ctx context.Context, req *pb.PreVoteRequest, replicas []election.Replica, timeout time.Duration,
) map[string]*pb.PreVoteResponse {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var (
		wg        sync.WaitGroup
		mu        sync.Mutex
		responses = map[string]*pb.PreVoteResponse{}
		asked     = map[string]bool{in.n.peerAddr: true}
	)
	for _, r := range replicas {
		if asked[r.PeerAddr] {
			continue
		}
		asked[r.PeerAddr] = true
		wg.Go(func() {
			peer, err := in.peers.client(r.PeerAddr)
			if err != nil {
				return
			}
			resp, err := peer.PreVote(ctx, req, grpc.WaitForReady(true))
			if err != nil || resp.GetStoreVersion() == nil {
				return
			}
			in.m.ObserveStoreVersion(resp.GetStoreVersion())
			mu.Lock()
			defer mu.Unlock()
			responses[r.PeerAddr] = resp
		})
	}
	wg.Wait()
	return responses
}

// checkEpoch returns an error if this replica knows of a later epoch. After a gap in its
// reads of the store it asks the other replicas first: an election and a rollback that both fall
// into the gap leave no trace in the store. Without a gap it does not wait.
func (p *primaryLoop) checkEpoch() error {
	in, e := p.in, uint64(p.primary.Epoch)
	if p.primary.HasRecentGap() {
		in.exchangeStoreVersions(p.primary.Ctx, in.m.View().Addressable(), in.m.PreVoteTimeout())
	}
	if latest := in.n.store.Known().Epoch; latest > e {
		return fmt.Errorf("replica: epoch %d was superseded by epoch %d", e, latest)
	}
	return nil
}
