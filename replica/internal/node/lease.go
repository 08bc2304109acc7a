package node

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
)

// maxPendingRenewals limits concurrent renewals. Each times out after one lease duration.
const maxPendingRenewals = 4

// leaseLoop implements the primary lease rule: the primary may reply for LeaseDuration after the
// start of each linearizable read that still names it. Reads may overlap, so that a slow store does
// not cause the lease to expire. A failed read is retried sooner.
func (p *primaryLoop) leaseLoop() {
	outstanding := make(chan struct{}, maxPendingRenewals)
	failed := make(chan struct{}, 1)
	for {
		select {
		case outstanding <- struct{}{}:
		case <-p.primary.Ctx.Done():
			return
		}
		p.in.spawn(func() {
			defer func() { <-outstanding }()
			if !p.renewLease() {
				signal(failed)
			}
		})
		next := time.NewTimer(p.in.m.Timeouts().StorePoll())
		select {
		case <-next.C:
		case <-failed:
			next.Reset(p.in.m.Timeouts().StorePoll() / 10)
			select {
			case <-next.C:
			case <-p.primary.Ctx.Done():
			}
		case <-p.primary.Ctx.Done():
		}
		next.Stop()
		if p.primary.Ctx.Err() != nil {
			return
		}
	}
}

// renewLease reads the current primary from the store, and extends the lease or steps down. It
// returns false if the attempt should be retried. Of overlapping reads, the one that started last
// determines the lease.
//
// After its lease has expired, the primary may have been deposed, and a rolled-back store could
// still name it. Any successor is an in-sync replica, so the lease is renewed only after each of
// those has reported its store version or is no longer registered.
func (p *primaryLoop) renewLease() bool {
	start, known := p.in.n.clock(), p.in.n.store.Known()
	ctx, cancel := context.WithTimeout(p.primary.Ctx, p.in.m.Timeouts().Lease())
	defer cancel()
	current, e, err := p.in.n.store.Primary(ctx)
	if err != nil {
		return false
	}
	p.in.storeReads.record(p.in.n.clock())
	if current != p.in.self || e != uint64(p.primary.Epoch) {
		p.primary.Handover.StepDown()
		return true
	}
	if p.primary.ExtendLease(start, false) {
		return true
	}
	if !p.in.pollStoreVersions() {
		return false
	}
	if now := p.in.n.store.Known(); now.Epoch != known.Epoch || now.InSyncRevision != known.InSyncRevision {
		return false // a peer knows a newer version; check the store against it
	}
	return p.primary.ExtendLease(start, true)
}

// withLease returns a context for a membership change. It is canceled when the lease expires, or
// after LeaseDuration. A request delayed beyond that could reach a rolled-back store that still
// names this replica as primary.
func (p *primaryLoop) withLease(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithTimeout(ctx, p.in.m.Timeouts().Lease())
	go func() {
		for left := p.primary.LeaseRemaining(); left > 0; left = p.primary.LeaseRemaining() {
			if closedWithin(left, ctx.Done()) {
				return
			}
		}
		cancel()
	}()
	return ctx, cancel
}

// pollStoreVersions asks all registered replicas for the newest store version they have seen, and
// reports whether every in-sync one responded. The timeout allows for a new connection.
func (in *incarnation) pollStoreVersions() bool {
	view := in.m.View()
	ctx, cancel := context.WithTimeout(in.ctx, in.m.Timeouts().Step())
	defer cancel()
	var wg sync.WaitGroup
	var unanswered atomic.Bool
	for _, r := range view.Replicas {
		switch {
		case r.Member == in.self:
		case view.IsInSync(r.Member):
			wg.Go(func() {
				if !in.pollStoreVersion(ctx, r) {
					unanswered.Store(true)
				}
			})
		default: // poll a replica that is not in-sync too, but do not wait for its response
			in.spawn(func() {
				ctx, cancel := context.WithTimeout(in.ctx, in.m.Timeouts().Step())
				defer cancel()
				in.pollStoreVersion(ctx, r)
			})
		}
	}
	wg.Wait()
	return !unanswered.Load()
}

// pollStoreVersion fetches r's store version, and reports whether that incarnation responded.
func (in *incarnation) pollStoreVersion(ctx context.Context, r election.Replica) bool {
	peer, err := in.peers.client(r.PeerAddr)
	if err != nil {
		return false
	}
	resp, err := peer.PreVote(ctx, in.m.PreVoteRequest(0), grpc.WaitForReady(true))
	if err != nil || resp.GetStoreVersion() == nil {
		return false
	}
	in.m.ObserveStoreVersion(resp.GetStoreVersion())
	return resp.GetReplica() == r.Name && resp.GetIncarnation() == r.Incarnation
}
