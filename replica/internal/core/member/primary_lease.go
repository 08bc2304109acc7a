package member

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/timeouts"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lease"
)

// Confirm is called after a read of the store has named this replica as the primary. It renews the
// primary lease from start, the time at which the read began.
//
// After a long time without a successful read, one read is not enough, and Confirm returns false.
// The caller must then ask the peers whether they know a later epoch, and if none does, call it
// again with peersPolled set.
func (pr *Primary) Confirm(start time.Duration, peersPolled bool) bool {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()

	// While this primary could not read the store, a successor may have been elected, and the store
	// may then have been restored from an older backup. If this read alone renewed the lease, two
	// primaries would serve.
	now := pr.m.Clock()
	if !pr.lease.TrustsStore(now) && !peersPolled {
		return false
	}

	// Wake only what may be waiting for this read. Replies wait if the lease has expired. Changes
	// of the record, such as evictions, wait if the previous read is too old (ConfirmedFor). None
	// is pending while the group is steady, which means that all its backups are in-sync and
	// healthy. A verification waits if a backup does not answer, like a reply for the backups.
	changesMayWait := pr.lease.ConfirmedFor(now) <= 0 && pr.steadyFor(now) <= 0
	expired := !pr.lease.IsValid(now)
	pr.lease.Confirm(start)
	pr.m.notify(changes{state: changesMayWait || expired, acked: true})
	if changesMayWait {
		signal(pr.Backups.Departures) // wakes the loop that evicts members
	}
	return true
}

func (pr *Primary) isConfirmed() bool { return pr.lease.ConfirmedFor(pr.m.Clock()) > 0 }

// copyLease returns a copy of the primary's lease. It acquires mu.
func (pr *Primary) copyLease() *lease.Lease {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	return new(pr.lease)
}

// ConfirmedFor returns how long this primary may still change the group's record.
func (pr *Primary) ConfirmedFor() time.Duration { return pr.copyLease().ConfirmedFor(pr.m.Clock()) }

// MaxSilentPeers calls lease.Lease.MaxSilentPeers. It uses the floor in the group's record, because
// that is the one which a successor would have obeyed.
func (pr *Primary) MaxSilentPeers() int {
	return pr.copyLease().MaxSilentPeers(pr.m.View().Group.MinInSync, pr.m.Clock())
}

// HasLease reports whether this primary may send replies.
func (pr *Primary) HasLease() bool { return pr.copyLease().IsValid(pr.m.Clock()) }

// IsInGap reports whether a read of the store is overdue, and echoes have not replaced it.
func (pr *Primary) IsInGap() bool { return pr.copyLease().IsInGap(pr.m.Clock()) }

// HasRecentGap reports whether the primary may have missed an election that a rollback of the store
// has since erased.
func (pr *Primary) HasRecentGap() bool { return pr.copyLease().HasRecentGap(pr.m.Clock()) }

// evidence returns what the primary knows about possible successors.
func (pr *Primary) evidence() lease.Evidence {
	m := pr.m
	known := pr.m.Store.Known()
	return lease.Evidence{
		Echoes: pr.peers().Echoes(), NewerEpoch: known.Epoch > uint64(pr.Epoch),
		NewerInSync: known.InSyncRevision > m.view.InSyncRevision, StoreIsStale: m.storeErr != nil,
		ReadsFail: m.contact.ReadsFail(),
	}
}

// renewFromEchoes extends the lease as far as the backups' echoes allow, and wakes the replies that
// were waiting for it.
func (pr *Primary) renewFromEchoes(now time.Duration) {
	expired := !pr.lease.IsValid(now)
	pr.lease.Renew(pr.evidence(), now)
	if expired && pr.lease.IsValid(now) {
		pr.m.notify(changes{state: true})
	}
}

// sendStamp adds the primary's clock and the state of its lease to resp.
func (bs *BackupStream) sendStamp(resp *pb.ReplicateResponse) {
	pr := bs.Primary
	bs.stamp = pr.m.Clock()
	resp.Stamp = int64(bs.stamp)
	resp.RttNs = int64(bs.peer.RTT())
	bs.requestReadLease(resp)
	resp.StoreUnavailable = pr.m.contact.Err() != nil
	resp.LeaseExpired = !pr.lease.IsValid(bs.stamp) || pr.shouldYield()
}

// receiveEcho processes the echo in a message that acknowledges the primary's epoch.
func (bs *BackupStream) receiveEcho(req *pb.ReplicateRequest, now time.Duration) {
	ret := lease.Return{
		Stamp: time.Duration(req.GetEcho()), Held: time.Duration(req.GetEchoDelayNs()), Sent: bs.stamp,
		ReadLease: time.Duration(req.GetReadLeaseNs()),
	}
	if pr := bs.Primary; pr.Backups.tracker.Echo(bs.peer, ret, now) {
		pr.renewFromEchoes(now)
	}
}

// receiveStamp is the backup's side of sendStamp. It echoes about one stamp per heartbeat at once,
// so that the primary receives the echoes while it is still awake from sending.
func (u *Upstream) receiveStamp(resp *pb.ReplicateResponse) {
	u.stamp = time.Duration(resp.GetStamp())
	u.stampedAt = u.m.Clock()
	u.grantReadLease(resp)

	if u.stampedAt-u.promptedAt >= u.m.Timeouts().Heartbeat()*3/4 {
		u.promptedAt = u.stampedAt
		signal(u.due)
	}
	u.m.rtt = min(time.Duration(resp.GetRttNs()), timeouts.Max)
	u.m.contact.ObservePrimary(resp.GetStoreUnavailable(), resp.GetLeaseExpired())
}

// steadyFor returns how long the group stays steady (see package lease) if no further echo arrives.
// The result is not positive if it is not steady now. Code that ends the steady state should signal
// changes.state; otherwise it takes effect in the next period.
func (pr *Primary) steadyFor(now time.Duration) time.Duration {
	m := pr.m
	if !pr.serving || m.view.Primary != m.Self {
		return 0
	}

	// A change of the group's record needs a recent read of the store. Echoes do not permit one.
	plansChange := m.stopping || pr.confirmationUsers > 0
	if plansChange || pr.Backups.tracker.NeedsChecks(m.view, pr.Backups.input()) {
		return 0
	}
	return pr.lease.SteadyFor(pr.evidence(), now)
}

// IsSteady reports whether the group is steady.
func (pr *Primary) IsSteady() bool {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	return pr.steadyFor(pr.m.Clock()) > 0
}

// SleepIfSteady returns false at once if the group is not steady. Otherwise it returns true after
// the next period, or as soon as the group may have stopped being steady.
func (pr *Primary) SleepIfSteady() bool {
	pr.m.mu.Lock()
	left := pr.steadyFor(pr.m.Clock())
	changed := pr.m.signals.changed
	pr.m.mu.Unlock()
	if left <= 0 || pr.Ctx.Err() != nil {
		return false
	}
	timer := time.NewTimer(min(left, pr.m.UntilNextPeriod()))
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-changed: // also signalled when the role ends
	case <-pr.Ctx.Done():
	}
	return true
}

// KeepConfirmed makes the primary read the store frequently until stop is called. Call it before
// changing the group's record for a reason other than the state of a peer.
func (pr *Primary) KeepConfirmed() (stop func()) {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	pr.confirmationUsers++
	pr.m.notify(changes{state: true})
	return func() {
		pr.m.mu.Lock()
		defer pr.m.mu.Unlock()
		pr.confirmationUsers--
	}
}
