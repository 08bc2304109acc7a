// Package lease decides until when a primary may reply, and until when it may change the group's
// record. It implements the primary lease rule and the read lease rule.
//
// # The primary lease
//
// Below Stable, a successor abandons no client until one lease after it has seen its own election.
// The primary may therefore reply for one lease after any time at which no successor had seen an
// election. At Stable, a read also needs the read lease below. The primary has two proofs of such a
// time:
//
//   - A confirmation: a read of the store that started then still named this primary.
//   - An echo from every replica that could be elected. The primary stamps its messages with its
//     clock, and each backup that still follows it returns the newest stamp.
//
// Changes of the group's record need a confirmation. Otherwise a handover begun during an outage of
// the store would block calls until the outage ends.
//
// If the primary was deposed and the store was then rolled back, both within a gap between two
// reads, the store shows no trace of it. After a gap the primary therefore trusts the store only
// once it has polled its peers. Echoes rule out a successor as a read does, so they prevent a gap,
// unless reads are failing.
//
// A group is steady while echoes arrive on time and prevent gaps, and nothing suggests that the
// record must change. The primary then reads the store rarely.
//
// # The read lease
//
// At Stable, a successor waits for a silent client only because the old primary could answer that
// client's reads. The read lease shortens that wait. The primary requests one with each stamp, and
// a backup grants it with the echo: if that backup is elected, it waits for silent clients until
// the read lease has ended; see [Grant]. The primary answers a read at once only while it has a
// read lease from every member; see [Echoes.CoverRead]. The store cannot renew a read lease,
// because a successor does not know when the primary has last read the store.
//
// # Purity
//
// The package is pure: it uses no clock, lock, goroutine or I/O. Unless stated otherwise, times are
// readings of a clock that keeps running while the process is paused.
package lease

import (
	"time"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/timeouts"
)

// A Lease holds the deadlines of one primary in one epoch.
type Lease struct {
	timeouts timeouts.Set

	expiry         time.Duration // until then the primary may reply
	confirmedUntil time.Duration // until then it may change the group's record
	trustedUntil   time.Duration // until then a read confirms it without a poll of its peers
	checkedAt      time.Duration // the end of the last read, or the echo that replaced it
	recentGapUntil time.Duration // until then the last gap counts as recent
}

// New returns the lease of a primary whose epoch starts now. It permits nothing yet.
func New(t timeouts.Set, now time.Duration) Lease { return Lease{timeouts: t, checkedAt: now} }

// SuccessorWait returns how long after an election clients may accept the old primary's replies.
func SuccessorWait(g record.Group) time.Duration {
	t := timeouts.From(g.FailureTimeout)
	return t.Lease() + t.LeaseMargin()
}

// Expiry returns the time until which the primary may reply.
func (l *Lease) Expiry() time.Duration { return l.expiry }

// IsValid reports whether the primary may reply.
func (l *Lease) IsValid(now time.Duration) bool { return now < l.expiry }

// RulesOutSuccessorAt reports whether the lease counts from t or later, which proves that no
// successor had seen its election at t. A lease that is merely valid at t does not prove that.
func (l *Lease) RulesOutSuccessorAt(t time.Duration) bool { return l.expiry >= t+l.timeouts.Lease() }

// ConfirmedFor returns how long the primary may still change the group's record. The result is not
// positive if it may not.
func (l *Lease) ConfirmedFor(now time.Duration) time.Duration { return l.confirmedUntil - now }

// TrustsStore reports whether a read that names this primary counts without a poll of its peers.
func (l *Lease) TrustsStore(now time.Duration) bool { return now < l.trustedUntil }

// Confirm renews the lease from start, the beginning of a read that named this primary. Unless
// TrustsStore is true or the read showed its election, the primary must first poll its peers.
func (l *Lease) Confirm(start time.Duration) {
	l.confirmedUntil = max(l.confirmedUntil, start+l.timeouts.Confirmation())
	l.trustedUntil = max(l.trustedUntil, l.confirmedUntil)
	l.expiry = max(l.expiry, start+l.timeouts.Lease())
}

// MaxSilentPeers returns how many replicas may fail to answer the poll that restores the primary's
// trust in the store, in a group whose floor is minInSync.
//
// The poll looks for a successor whose election a rollback has erased. Fewer replicas than the
// floor cannot have served a write by themselves. After a long lapse that proves nothing, because
// an operator may have lowered the floor or added a replica, and the rollback has erased that too.
// trustedUntil is 0 if this primary was never confirmed, or has resigned.
func (l *Lease) MaxSilentPeers(minInSync int, now time.Duration) int {
	isLongLapse := now-l.trustedUntil > l.timeouts.StoreElection()
	if l.trustedUntil == 0 || isLongLapse {
		return 0
	}
	return max(minInSync-1, 0)
}

// Resign gives up the lease of a primary that has handed over.
func (l *Lease) Resign() {
	l.expiry = 0
	l.confirmedUntil = 0
	l.trustedUntil = 0
}

// RecordRead records that a read of the store has succeeded, whichever primary it named.
func (l *Lease) RecordRead(now time.Duration) {
	if l.IsInGap(now) {
		l.recentGapUntil = now + l.timeouts.Confirmation() // long enough to detect a backup that left meanwhile
	}
	l.checkedAt = now
}

// IsInGap reports whether a read of the store is overdue, and echoes have not replaced it.
func (l *Lease) IsInGap(now time.Duration) bool { return now-l.checkedAt > l.timeouts.StorePoll()*3/2 }

// HasRecentGap reports whether the primary may have missed an election that a rollback of the store
// has since erased.
func (l *Lease) HasRecentGap(now time.Duration) bool { return l.IsInGap(now) || now < l.recentGapUntil }

// Evidence is what a primary knows about possible successors, apart from its own reads.
type Evidence struct {
	Echoes // of all backups that the store may list as in-sync

	NewerEpoch   bool // a peer or a client has seen a later epoch
	NewerInSync  bool // one has seen an in-sync set that this primary has not read
	StoreIsStale bool // the store's data is older than what some replica has seen
	ReadsFail    bool // the latest read of the store failed
}

// suggestsRival reports whether there is a sign of another primary. A stale store can elect a
// replica that is no longer a member. It is such a sign if this primary has no member to reject
// that election, or has never read the newest known in-sync set.
func (e Evidence) suggestsRival() bool {
	if e.NewerEpoch {
		return true
	}

	mayMissElection := e.members == 0 || e.NewerInSync
	return e.StoreIsStale && mayMissElection
}

// Renew renews the lease from the oldest echo of all members, or from now if there are none. A
// majority would not suffice, because any one member can be elected. An echo proves that the backup
// still followed this primary at the time of the stamp.
func (l *Lease) Renew(e Evidence, now time.Duration) {
	from := now
	if e.members > 0 {
		from = min(e.oldest, now)
	}

	// A member that has never echoed, or a rival, may already be the primary. With a renewed lease,
	// this one would serve reads that miss the other's writes.
	if from == 0 || e.suggestsRival() {
		return
	}

	l.expiry = max(l.expiry, from+l.timeouts.Lease())
	if l.echoesReplaceReads(e, now) {
		l.trustedUntil = max(l.trustedUntil, from+l.timeouts.Confirmation())
		l.checkedAt = max(l.checkedAt, from)
	}
}

// echoesReplaceReads reports whether echoes may continue the sequence of reads. They never resume
// one that was interrupted: only a read, and if necessary a poll of the peers, does.
func (l *Lease) echoesReplaceReads(e Evidence, now time.Duration) bool {
	storeIsHealthy := !e.StoreIsStale && !e.ReadsFail
	isUnbroken := l.TrustsStore(now) && !l.IsInGap(now)
	return e.members > 0 && storeIsHealthy && isUnbroken
}

// SteadyFor returns how long the group stays steady if no further echo arrives and the record needs
// no change. The result is not positive if the primary must read the store frequently now. In a
// steady group, all backups promptly echo the primary's stamps, which renews the lease without the
// store. e.oldest is 0 if one never has, or if there is no backup.
func (l *Lease) SteadyFor(e Evidence, now time.Duration) time.Duration {
	if e.oldest == 0 || e.suggestsRival() || !l.echoesReplaceReads(e, now) {
		return 0
	}
	return min(e.oldest, now) + l.timeouts.LateEcho() - now
}
