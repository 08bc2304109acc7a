package node

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/election"
)

// maxPendingRenewals limits concurrent renewals. Each times out after one confirmation.
const maxPendingRenewals = 4

// leaseLoop renews the primary lease by reading the store, until the epoch ends. Reads may overlap,
// so that a slow store does not let the lease expire.
//
// While all backups answer promptly (the group is steady), their answers renew the lease, and rare
// reads suffice to detect an outage of the store. unsteady signals the end of that state.
func (p *primaryLoop) leaseLoop(unsteady <-chan struct{}) {
	outstanding := make(chan struct{}, maxPendingRenewals)
	failed := make(chan struct{}, 1)
	for {
		// Start a read, but do not let reads accumulate at a store that hangs.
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

		// Wait one interval, or less after a failure, so that the retry precedes the lease's
		// expiry.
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

		// A steady group waits longer. When that ends, read at once: an eviction needs a recent
		// read.
		if p.primary.IsSteady() {
			select {
			case <-time.After(p.in.n.clock.UntilNextPeriod(p.in.m.Timeouts().SteadyStorePoll())):
			case <-unsteady:
			case <-p.primary.Ctx.Done():
			}
		}
		if p.primary.Ctx.Err() != nil {
			return
		}
	}
}

// sharedReadLoop reads the store for the reads of clients that have no read lease, until the epoch
// ends. All reads that are waiting share one request. If it fails, leaseLoop's reads serve them.
func (p *primaryLoop) sharedReadLoop() {
	for {
		select {
		case <-p.primary.StoreReadDue():
		case <-p.primary.Ctx.Done():
			return
		}

		// Every degraded group does this, so pace the requests, or they could overload the store.
		next := p.in.n.clock() + p.in.m.Timeouts().SharedStoreRead()
		p.renewLease()
		if closedWithin(next-p.in.n.clock(), p.primary.Ctx.Done()) {
			return
		}
	}
}

// renewLease reads the current primary from the store, and extends the lease or steps down. It
// returns false if the attempt should be retried. Of overlapping reads, the one that started last
// determines the lease.
func (p *primaryLoop) renewLease() bool {
	start := p.in.n.clock()
	known := p.in.n.store.Known()
	current, e, err := p.in.readPrimaryKey(p.primary.Ctx)
	if err != nil {
		return false
	}
	if current != p.in.self || e != uint64(p.primary.Epoch) {
		p.primary.Handover.StepDown()
		return true
	}

	// The lease counts from the start of the read. The response may have been delayed past an
	// election, and a lease from its arrival would outlast the successor's wait.
	if p.primary.Confirm(start, false) {
		return true
	}

	// Confirm has refused, because this primary has been out of contact with the store for too
	// long. Meanwhile a successor may have been elected, and a restore of etcd may have erased that
	// election. So ask the peers for the newest record that they have seen. Either the silent peers
	// must be too few to have served (pollEnoughPeers), or every registered in-sync peer must
	// respond (pollStoreVersions).
	if !p.pollEnoughPeers() && !p.in.pollStoreVersions() {
		return false
	}

	// The responses update Known. If a peer has seen a later epoch or in-sync set, the read above
	// may be stale, and must be repeated.
	if now := p.in.n.store.Known(); now.Epoch != known.Epoch || now.InSyncRevision != known.InSyncRevision {
		return false
	}
	return p.primary.Confirm(start, true) // true: the peers have been asked
}

// readPrimaryKey reads the primary and its epoch from the store, and records whether that worked.
// It times out when the result would be too old to confirm a primary.
func (in *incarnation) readPrimaryKey(ctx context.Context) (election.Member, uint64, error) {
	start := in.n.clock()
	request, cancel := context.WithTimeout(ctx, in.m.Timeouts().Confirmation())
	defer cancel()
	primary, epoch, err := in.n.store.Primary(request)
	if ctx.Err() == nil {
		in.m.RecordStoreRead(start, err)
	}
	return primary, epoch, err
}

// periodLoop calls State.BeginPeriod. It does no I/O, so it is late only if the process is not
// running. It also starts a backup's checks of its access to the store; a watch would not report an
// outage.
func (in *incarnation) periodLoop() {
	var checking atomic.Bool
	for in.pause(in.m.UntilNextPeriod()) == nil {
		in.m.BeginPeriod()
		if in.m.StoreCheckDue() && !checking.Swap(true) {
			in.spawn(func() {
				defer checking.Store(false)
				_, _, _ = in.readPrimaryKey(in.ctx)
				_ = in.pause(in.m.Timeouts().StorePoll() / 2)
			})
		}
	}
}

// whileConfirmed returns a context for a change of the group's record. It is canceled when the
// store's confirmation of this primary lapses. A request delayed beyond that could reach a
// rolled-back store that still names this replica as primary.
func (p *primaryLoop) whileConfirmed(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	if p.primary.ConfirmedFor() <= 0 {
		cancel()
	}
	go func() {
		for left := p.primary.ConfirmedFor(); left > 0; left = p.primary.ConfirmedFor() {
			if closedWithin(left, ctx.Done()) {
				return
			}
		}
		cancel()
	}()
	return ctx, cancel
}

// pollEnoughPeers asks all known replicas for the newest store version they have seen, and reports
// whether the silent ones are too few to have served without this primary. A backup that was lost
// with etcd's leader would otherwise block calls until its registration ends, which etcd's new
// leader has extended.
func (p *primaryLoop) pollEnoughPeers() bool {
	maxSilent := p.primary.MaxSilentPeers()
	if maxSilent == 0 {
		return false
	}

	in := p.in
	poll := in.poll(p.primary.Ctx, in.versionQuery(in.m.PreVoteTimeout()), in.others(in.m.View().Addressable())...)
	return poll.CountSilent() <= maxSilent
}

// pollStoreVersions asks all known replicas for the newest store version they have seen, and
// reports whether every registered in-sync one responded. A version that is newer than the store's
// reveals a rollback, which may have erased an election.
func (in *incarnation) pollStoreVersions() bool {
	view := in.m.View()
	var required, others []election.Replica
	for _, r := range view.Addressable() {
		switch _, registered := view.Replica(r.Name); {
		case r.Member == in.self:
		case registered && view.IsInSync(r.Member):
			required = append(required, r)
		default:
			others = append(others, r)
		}
	}
	q := in.versionQuery(in.m.Timeouts().Step())
	for _, r := range others { // each on its own, so that one that hangs delays no version
		in.spawn(func() { in.poll(in.ctx, q, r) })
	}
	return in.poll(in.ctx, q, required...).CountSilent() == 0
}
