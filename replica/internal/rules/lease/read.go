package lease

import (
	"time"

	"github.com/understudy-rpc/understudy/election/record"
)

// readsUntil returns the end of the read lease in r, on the primary's clock.
func (r Return) readsUntil() time.Duration {
	// The lease counts from the stamp, which precedes the grant. Counted from the echo's arrival,
	// it would outlast the backup's wait.
	return r.Stamp + r.ReadLease
}

// CoverRead reports whether every member's read lease includes time t. If a successor was serving
// then, all its attached clients had acknowledged its epoch, and drop this primary's replies. A
// majority would not suffice, because any one member can be elected.
//
// The caller must check the primary lease too.
func (all *Echoes) CoverRead(t time.Duration) bool { return all.members == 0 || t < all.readsUntil }

// A Grant records the read leases that a backup has granted. The zero value has none.
type Grant struct {
	epoch uint64        // of the last primary that has requested one
	until time.Duration // when all have certainly ended
}

// Extend grants the primary of an epoch a read lease of length d, for a stamp that has arrived by
// now. It does nothing unless d is positive. Call it before the stamp is echoed.
func (g *Grant) Extend(epoch uint64, d, now time.Duration) {
	if d <= 0 {
		return
	}

	// The primary's clock may be slower by up to a tenth. And a shorter lease does not end a longer
	// one, because the primary relies on that until the new echo arrives.
	g.epoch = epoch
	g.until = max(g.until, now+d+d/10)
}

// ReadsEnd returns the time from which the former primary of a group at Stable can answer no read
// that misses a write of this backup. acknowledged is the last epoch that the backup had
// acknowledged before its election, and electedAt is when it saw that election.
func (g Grant) ReadsEnd(acknowledged uint64, electedAt time.Duration, group record.Group) time.Duration {
	// After a restart or a failed takeover, this backup has no stamp of that epoch. It cannot know
	// which read leases the primary holds, so it waits for the whole primary lease.
	hasGrant := g.epoch != 0 && g.epoch == acknowledged
	if !hasGrant {
		return electedAt + SuccessorWait(group)
	}
	return g.until
}
