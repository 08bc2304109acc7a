package lease

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/timeouts"
)

// An Echo is the newest stamp that one backup has returned. The zero value means none.
type Echo struct {
	stamp time.Duration
	rtt   time.Duration

	readsUntil time.Duration // the end of the backup's read lease
}

// A Return is a backup's answer to a stamp, in a message that acknowledges the primary's epoch.
type Return struct {
	Stamp time.Duration // as the backup returned it
	Held  time.Duration // how long the backup kept the stamp before it answered
	Sent  time.Duration // the newest stamp that the primary has sent on this stream

	ReadLease time.Duration // that the backup has granted for Stamp, or 0
}

// RoundTrip returns the time that the stamp and its return spent in transit.
func (r Return) RoundTrip(now time.Duration, t timeouts.Set) time.Duration {
	return min(max(now-r.Stamp-r.Held, 0), t.Failure())
}

// Receive records a return, and reports whether it did. It ignores a stamp that was never sent.
// Under load it also skips most returns, which would add little to the lease. A stamp is the
// primary's clock reading in a message. By returning it, a backup proves that it still followed
// this primary at that time.
func (e *Echo) Receive(r Return, now time.Duration, t timeouts.Set) bool {
	// A stamp from the future would keep renewing the lease after this backup has been elected.
	if r.Stamp <= 0 || r.Stamp > r.Sent {
		return false
	}

	// The read lease is short, so even a return that is skipped below must renew it.
	e.readsUntil = r.readsUntil()
	if e.stamp != 0 && r.Stamp-e.stamp < t.Heartbeat()/2 {
		return false
	}

	// The estimate falls at once and rises slowly, because queueing only ever adds to a sample.
	sample := r.RoundTrip(now, t)
	if e.stamp == 0 {
		e.rtt = sample
	}
	e.stamp = r.Stamp
	e.rtt = min(sample, e.rtt+(sample-e.rtt)/8)
	return true
}

// RTT returns the estimated round-trip time to the backup, or 0 before its first echo.
func (e Echo) RTT() time.Duration { return e.rtt }

// Echoes summarizes the echoes of a set of members. The zero value is the empty set.
type Echoes struct {
	members int
	oldest  time.Duration // 0 if a member has not echoed

	readsUntil time.Duration // when the first read lease ends
}

// Oldest returns the newest stamp that all members have echoed, or now if there are no members.
func (all *Echoes) Oldest(now time.Duration) time.Duration {
	if all.members == 0 {
		return now
	}
	return all.oldest
}

// Add adds a member with its newest echo.
func (all *Echoes) Add(e Echo) {
	all.members++
	if all.members == 1 || e.stamp < all.oldest {
		all.oldest = e.stamp
	}
	if all.members == 1 || e.readsUntil < all.readsUntil {
		all.readsUntil = e.readsUntil
	}
}
