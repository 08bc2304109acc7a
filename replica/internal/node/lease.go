package node

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// authorityRefresh is how often the authority is renewed.
const leaseRenewInterval = 250 * time.Millisecond

// maxChecks bounds the reads of the primary that are outstanding: as many as begin within A, after
// which each is given up.
const maxPendingRenewals = int(member.LeaseDuration / leaseRenewInterval)

// keepAuthority is R10: this primary may transmit for A after the start of each linearizable read
// that still names it. A read begins every A/4, whether or not those before it were answered: a
// store that takes long for its answers isn't away. After one that failed the next begins sooner.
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
		next := time.NewTimer(leaseRenewInterval)
		select {
		case <-next.C:
		case <-failed:
			next.Reset(leaseRenewInterval / 10)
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

// check reads once who is primary, and says whether it was told. Of several reads under way, the
// authority is of the one that began last, whichever is answered last.
//
// A primary whose authority has lapsed was cut off, or the store was away, or is slow: then it may
// be deposed, and the store be one from before that names it still. So it asks the other replicas
// first what they have seen of the store, and has no authority before each that was in-sync has
// answered, or isn't registered any more: its successor is one of them.
func (p *primaryLoop) renewLease() bool {
	start, known := p.in.n.clock(), p.in.n.store.Known()
	ctx, cancel := context.WithTimeout(p.primary.Ctx, member.LeaseDuration)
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
		return false // the store is judged anew by what they have seen
	}
	return p.primary.ExtendLease(start, true)
}

// underAuthority is for a change of who is in-sync: it ends after A, and as soon as this primary
// has no authority any more. A request that is still under way then, as in a partition, might reach
// a store from before, which names this replica still.
func (p *primaryLoop) withLease(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithTimeout(ctx, member.LeaseDuration)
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

// hearMarks asks all replicas that are registered how far they have seen the store, and takes their
// word. Whoever lives, and can be reached, has the time to answer over a new connection. It waits
// for those that are in-sync, and says whether all have answered: the silence of one is no
// evidence.
func (in *incarnation) pollStoreVersions() bool {
	view := in.m.View()
	ctx, cancel := context.WithTimeout(in.ctx, member.HeartbeatTimeout)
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
		default: // it may know more, and isn't waited for
			in.spawn(func() {
				ctx, cancel := context.WithTimeout(in.ctx, member.HeartbeatTimeout)
				defer cancel()
				in.pollStoreVersion(ctx, r)
			})
		}
	}
	wg.Wait()
	return !unanswered.Load()
}

// hearMark asks one of them, and says whether it was that process which has answered, in this
// group.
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
