package member

import (
	"github.com/understudy-rpc/understudy/internal/timeouts"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"time"
)

// This file implements the primary lease rule. A successor abandons no client until one lease after
// it has seen its own election. The primary may therefore reply for one lease after any time at
// which no successor had seen an election. It has two proofs of such a time:
//
//   - A read of the store that started then still named this primary.
//   - Every replica that could be elected was still following it then. The primary stamps its
//     messages with its clock, and each backup echoes the newest stamp.
//
// Changes of the group's record need the first proof. Otherwise a handover begun during an outage
// of the store would block calls until the outage ends. See steady.go for when the primary reads.

// Confirm renews the lease from start, the beginning of a read of the store that named this
// primary. It returns false if the primary's trust in the store has lapsed and peersPolled is not
// set.
func (pr *Primary) Confirm(start time.Duration, peersPolled bool) bool {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	now := pr.m.Clock()
	if !pr.trustsStore(now) && !peersPolled {
		return false
	}
	awaited := !pr.isConfirmed(now) && pr.steadyFor(now) <= 0
	if pr.confirm(start); awaited {
		pr.m.notify(changes{state: true})
		signal(pr.Tracker.Departures)
	}
	return true
}

func (pr *Primary) confirm(start time.Duration) {
	pr.confirmedUntil = max(pr.confirmedUntil, start+pr.timeouts.Confirmation())
	pr.trustedUntil = max(pr.trustedUntil, pr.confirmedUntil)
	pr.extendLease(start)
}

func (pr *Primary) isConfirmed(now time.Duration) bool { return now < pr.confirmedUntil }

// ConfirmedFor returns how long this primary may still change the group's record.
func (pr *Primary) ConfirmedFor() time.Duration {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	return pr.confirmedUntil - pr.m.Clock()
}

// HasLease reports whether this primary may send replies.
func (pr *Primary) HasLease() bool {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	return pr.m.Clock() < pr.leaseExpiry
}

func (pr *Primary) extendLease(from time.Duration) {
	now, before := pr.m.Clock(), pr.leaseExpiry
	pr.leaseExpiry = max(before, from+pr.timeouts.Lease())
	if before <= now && now < pr.leaseExpiry {
		pr.m.notify(changes{state: true})
	}
}

// renewFromEchoes renews the lease from the oldest echo of all members, or from now if there are
// none. A majority would not suffice, because any one member can be elected.
func (pr *Primary) renewFromEchoes(now time.Duration) {
	oldest, newest := now, time.Duration(0)
	for _, p := range pr.Tracker.peers {
		if p.mustEcho() {
			oldest, newest = min(oldest, p.echo), max(newest, p.echo)
		}
	}
	if disabled(ruleAllEcho) {
		oldest = max(oldest, newest)
	}
	if oldest != 0 && !pr.mayHaveRival() {
		pr.extendLease(oldest)
		pr.substituteForRead(oldest, now)
	}
}

// mustEcho reports whether the store may list the peer as eligible for election.
func (p *peer) mustEcho() bool {
	if p.stage == stageAdding && disabled(ruleJoinerEchoes) || p.evictionUnknown && disabled(ruleEvicteeEchoes) {
		return false
	}
	return p.stage.isMember()
}

// mayHaveRival reports whether there is a sign of another primary. A stale store can elect a
// replica that is no longer a member. It is such a sign if this primary has no member to reject
// that election, or has never read the newest known in-sync set.
func (pr *Primary) mayHaveRival() bool {
	m, known := pr.m, pr.m.Store.Known()
	return known.Epoch > uint64(pr.Epoch) ||
		m.storeErr != nil && (pr.Tracker.peers.members() == 0 || known.InSyncRevision > m.view.InSyncRevision)
}

// sendStamp adds the primary's clock and the state of its lease to resp.
func (bs *BackupStream) sendStamp(resp *pb.ReplicateResponse) {
	pr := bs.Primary
	bs.stamp = pr.m.Clock()
	resp.Stamp, resp.RttNs = int64(bs.stamp), int64(bs.peer.rtt)
	resp.StoreUnavailable, resp.LeaseExpired = pr.m.contact.err != nil, pr.leaseExpiry <= bs.stamp
}

// receiveEcho processes the echo in a message that acknowledges the primary's epoch. Under load it
// skips most echoes, which would add little to the lease.
func (bs *BackupStream) receiveEcho(req *pb.ReplicateRequest, now time.Duration) {
	p, echo := bs.peer, time.Duration(req.GetEcho())
	if echo <= 0 || echo > bs.stamp || p.echo != 0 && echo-p.echo < bs.Primary.timeouts.Heartbeat()/2 {
		return
	}
	// The estimate falls at once and rises slowly, because queueing only ever adds to a sample.
	sample := min(max(now-echo-time.Duration(req.GetEchoDelayNs()), 0), bs.Primary.timeouts.Failure())
	if p.echo == 0 {
		p.rtt = sample
	}
	p.echo, p.rtt = echo, min(sample, p.rtt+(sample-p.rtt)/8)
	if disabled(ruleFromStamp) {
		p.echo = now
	}
	bs.Primary.renewFromEchoes(now)
}

// receiveStamp is the backup's side of sendStamp. It echoes about one stamp per heartbeat at once,
// so that the primary receives the echoes while it is still awake from sending.
func (u *Upstream) receiveStamp(resp *pb.ReplicateResponse) {
	u.stamp, u.stampedAt = time.Duration(resp.GetStamp()), u.lastRecv
	if u.stampedAt-u.promptedAt >= u.m.Timeouts().Heartbeat()*3/4 {
		u.promptedAt = u.stampedAt
		signal(u.due)
	}
	u.m.rtt = min(time.Duration(resp.GetRttNs()), timeouts.Max)
	u.m.contact.observePrimary(resp.GetStoreUnavailable(), resp.GetLeaseExpired())
}

// formerLease returns how long after the election clients may accept the old primary's replies.
func (t *Takeover) formerLease() time.Duration {
	group := timeouts.From(t.election.View.Group.FailureTimeout)
	if disabled(ruleGroupTimeout) {
		group = timeouts.From(timeouts.Min) // as if each replica had its own setting
	}
	return group.Lease() + group.LeaseMargin()
}
