package member

import (
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/rules/load"
)

// A client at Stable normally collects the acknowledgements of all disks itself, which takes one
// hop less. The primary also tells it the quorum point (the disk quorum rule), and the client uses
// whichever arrives first.
//
// The quorum point advances promptly only if the backups report each entry to the primary. Those
// messages would add half to those of a lone call, so the primary requests them on demand. Each
// replica times its own writes, because a client cannot tell that its reply waits for the primary's
// disk.

// demandEntries is the number of further entries that a demand for the quorum point covers. A disk
// that stays slow renews the demand with each write, so it delays only one call at any rate.
const demandEntries = 8

// demandQuorum makes the backups report the current entries and the next few.
func (b *Backups) demandQuorum() {
	isNew := b.pr.state.Stable() >= b.demandedUpTo
	b.demandedUpTo = b.pr.state.Last() + demandEntries
	if isNew && b.wantsQuorum() {
		b.m.wakeBackups()
	}
}

// wantsQuorum reports whether the backups must report each entry for the quorum point. They always
// do for a busy primary, where a batch of calls shares the messages, and with quorum commit, where
// a stalled backup could not report that it is slow.
func (b *Backups) wantsQuorum() bool {
	isDemanded := b.m.quorumCommit || b.pr.load.mode != load.Quiet || b.pr.state.Stable() < b.demandedUpTo
	return isDemanded && b.tracker.SkipsSlowestDisk(b.m.floor())
}

// updateQuorum advances the quorum point, and wakes everything that waits for it. The primary calls
// it after a backup's acknowledgement, and after a write of its own journal.
func (b *Backups) updateQuorum() {
	tr := b.tracker
	f := b.m.floor()

	// Only some settings let a reply skip the slowest disk. With any other, replies wait until
	// their entries are stable.
	if !f.JournalsMayLag {
		return
	}

	before := tr.Quorum()
	tr.UpdateQuorum(f, b.m.runTime())

	// A failed member is evicted only once enough other disks have the acknowledged entries. Wake
	// the loop that evicts members, so that it checks again.
	if tr.AwaitsCopies() {
		signal(b.Departures)
	}

	// Each of these clients has received replies for entries from k.first to k.last, and waits for
	// the quorum point to accept them. Notify it only if the new point reaches that range, and
	// forget it once the whole range is covered.
	advanced := tr.Quorum() > before
	for cs, k := range b.quorumWaiters {
		if advanced && k.first <= tr.Quorum() {
			cs.sendQuorum(b.pr)
			k.first = tr.Quorum() + 1
			b.quorumWaiters[cs] = k
		}
		if k.last <= tr.Quorum() {
			delete(b.quorumWaiters, cs)
		}
	}

	if advanced {
		b.m.notify(changes{acked: true})
	}
}

// entryRange bounds the entries that a client's sent replies depend on.
type entryRange struct{ first, last orderstate.OrderNum }

// followQuorum is called when a reply that depends on entry k is sent. If the client may have
// to wait for the slowest disk, it will be sent the quorum point. cs may be nil.
func (b *Backups) followQuorum(cs *SessionStream, k orderstate.OrderNum) {
	if cs == nil || k <= b.tracker.Quorum() || !b.tracker.SkipsSlowestDisk(b.m.floor()) {
		return
	}
	r, ok := b.quorumWaiters[cs]
	if !ok {
		r.first = k
	}
	b.quorumWaiters[cs] = entryRange{min(r.first, k), max(r.last, k)}
}

func (cs *SessionStream) sendQuorum(pr *Primary) {
	cs.sendStable(pr.state)
	cs.out.message().Quorum = uint64(pr.Backups.tracker.Quorum())
}

// hasQuorum reports whether entry k is acknowledged although it is not stable.
func (b *Backups) hasQuorum(k orderstate.OrderNum) bool {
	return b.pr.state.Stable() < k && k <= b.tracker.Quorum()
}

// HasCompleteJournals calls membership.Tracker.HasCompleteJournals. It acquires mu.
func (b *Backups) HasCompleteJournals() bool {
	b.m.mu.Lock()
	defer b.m.mu.Unlock()
	return b.tracker.HasCompleteJournals(b.m.floor())
}
