package membership

import (
	"errors"
	"time"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/orderstate"
)

// The causes for which a replica that replies do not wait for cannot keep up with the others. Only
// quorum commit skips a replica with a thin link: one that carries less than the group writes.
var (
	ErrFallingBehind = errors.New("replica: the disk keeps falling behind those of the other replicas")
	ErrThinLink      = errors.New("replica: the network cannot carry the writes to this replica")
)

// Quorum returns the quorum point, up to which a reply at Stable may depend on entries. It is at
// least the stable point. See the package comment.
func (tr *Tracker) Quorum() orderstate.OrderNum { return max(tr.quorum, tr.order.Stable()) }

// SkipsSlowestDisk reports whether the quorum point may now advance beyond the stable point. It may
// not while a member is on its way out, or the store may not list it, because a successor might not
// ask for that member's copy.
func (tr *Tracker) SkipsSlowestDisk(f Floor) bool {
	isLeaving := func(p *Peer) bool { return p.mayBeEvicted() || p.retained }

	// Without the slowest disk, the others must still make up the floor. With a floor of one, a
	// single disk could have the only copy of an acknowledged write.
	return f.JournalsMayLag && f.MinInSync >= 2 && 1+tr.countInSync() > f.MinInSync && !tr.Peers.has(isLeaving)
}

// UpdateQuorum advances the quorum point. Call it after an acknowledgement, and after the primary's
// own journal has advanced.
func (tr *Tracker) UpdateQuorum(f Floor, now time.Duration) {
	// With settings under which replies wait for every disk, the quorum point is the stable point.
	if !f.JournalsMayLag {
		return
	}

	// The slowest disk may be skipped only while the others make up the floor and none is leaving.
	if tr.SkipsSlowestDisk(f) {
		// A recovery after a power failure compares two journals, so only one disk may lack the
		// entry.
		point := tr.order.DurableAtAllButOne()

		// Any member can be elected when the primary crashes. Unless it then compares two logs as
		// well, all must hold the entry in memory.
		if !f.QuorumCommit {
			point = min(point, tr.heldByAll())
		}
		tr.quorum = max(tr.quorum, point)
	}

	// Measure how long each disk stays behind the quorum point, so that one that cannot keep up is
	// evicted. Omit the peers that do not acknowledge new entries yet: those that have not answered
	// in this epoch, and joiners that are catching up.
	tr.diskLag.observe(tr.order.Durable(), tr.Quorum(), now)
	for _, p := range tr.Peers {
		if s := &p.stream; s.open && p.inEpoch && !s.catchingUp {
			s.diskLag.observe(s.durable, tr.Quorum(), now)
			if tr.isLagging(p, now) {
				s.lapsedAt = now // restarts the time for which a joiner must keep up to be admitted
			}
		}
	}
}

// heldByAll returns the last entry that every required replica holds in memory.
func (tr *Tracker) heldByAll() orderstate.OrderNum {
	held := tr.order.Last()
	for _, p := range tr.Peers {
		if _, required := tr.order.Acknowledged(p.ID); required {
			held = min(held, p.held)
		}
	}
	return held
}

// Committed returns the last entry that a side effect or a read index may depend on: the quorum
// point with quorum commit, and otherwise the stable point.
func (tr *Tracker) Committed(f Floor) orderstate.OrderNum {
	if f.QuorumCommit {
		return tr.Quorum()
	}
	return tr.order.Stable()
}

// SkipsSlowestBackup reports whether quorum commit is in effect now.
func (tr *Tracker) SkipsSlowestBackup(f Floor) bool { return f.QuorumCommit && tr.SkipsSlowestDisk(f) }

// ConfirmedRound returns the newest read round that began before any successor has served a call.
func (tr *Tracker) ConfirmedRound(f Floor) orderstate.ReadRound {
	// A successor has fenced itself and the member that supplied its second log, and one of the two
	// must return the round. In an in-sync set of two, or one that an eviction may have reduced to
	// two, it has fenced only itself.
	if tr.SkipsSlowestBackup(f) {
		return tr.order.RoundAtAllButOne()
	}
	return tr.order.ConfirmedRound()
}

// hasCopiesWithout reports whether the peers that leaves selects can be evicted without risking an
// acknowledged write. Replies need not wait for the slowest disk, so a leaving peer may have one of
// only two durable copies.
//
// Two remaining disks must hold every such write, or as many as the floor if that is higher. If
// fewer members remain, all must, because a recovery then trusts any one journal.
func (tr *Tracker) hasCopiesWithout(leaves func(*Peer) bool, f Floor) bool {
	// k is the last entry whose reply a client may have, from this primary or from an earlier one.
	k := max(tr.quorum, tr.order.First()-1)

	// A copy counts only if its member has acknowledged it to this primary (inEpoch), and is
	// certain to stay in the store's in-sync set. A revoked member has already been removed there,
	// and one with evictionUnknown may have been.
	remains := func(p *Peer) bool { return p.stage == InSync && !p.revoked && !leaves(p) }
	copies := tr.Peers.count(func(p *Peer) bool {
		return remains(p) && !p.evictionUnknown && p.inEpoch && tr.hasAcknowledged(p, k)
	})
	if tr.order.Durable() >= k { // the primary's own disk
		copies++
	}

	// Replies may have skipped a joiner that is about to become in-sync. If no other backup
	// remains, it could take over or recover without a second log, so it must have entry k first.
	isLaggingJoiner := func(p *Peer) bool {
		acknowledged, isRequired := tr.order.Acknowledged(p.ID)
		return p.stage != InSync && isRequired && acknowledged < k
	}
	if !tr.Peers.has(remains) && tr.Peers.has(isLaggingJoiner) {
		return false
	}

	return copies >= min(1+tr.Peers.count(remains), max(f.MinInSync, 2))
}

// HasCompleteJournals reports whether every member's disk has every acknowledged entry, and that
// will remain so under the floor f.
func (tr *Tracker) HasCompleteJournals(f Floor) bool {
	return f.MinInSync <= 1 && tr.order.Stable() >= max(tr.quorum, tr.order.First()-1)
}

// AwaitsCopies reports whether the progress of a disk may change the result of CheckMembers. An
// eviction waits until enough other disks hold the log. That also applies to a skipped peer, one
// without whose answer the takeover has continued.
func (tr *Tracker) AwaitsCopies() bool {
	return tr.Peers.has(func(p *Peer) bool {
		awaitsEviction := p.IsSkipped() && !p.retained
		return p.evicting || awaitsEviction
	})
}

// A diskLag measures in rounds how far a disk is behind. A round ends when the disk has the entry
// that was the quorum point at its start. Rounds grow longer only if the disk cannot keep up; a
// high latency alone keeps them constant.
type diskLag struct {
	target orderstate.OrderNum // 0 while the disk is not behind
	began  time.Duration
}

// observe records the disk's last entry and the quorum point. Once the disk has reached the entry
// being timed (target), the timing restarts with the current quorum point.
func (l *diskLag) observe(durable, quorum orderstate.OrderNum, now time.Duration) {
	switch {
	case durable >= quorum:
		*l = diskLag{}
	case durable >= l.target:
		*l = diskLag{quorum, now}
	}
}

// age returns how long the current round has lasted, or 0 if the disk is not behind.
func (l diskLag) age(now time.Duration) time.Duration {
	if l.target == 0 {
		return 0
	}
	return now - l.began
}

func (l diskLag) exceeds(limit, now time.Duration) bool { return l.age(now) > limit }

// isLagging reports whether a peer's disk is too far behind for a joiner to become required. The
// limit is well below that for an eviction, so that a member does not come and go.
func (tr *Tracker) isLagging(p *Peer, now time.Duration) bool {
	return p.stream.diskLag.exceeds(tr.timeouts.DiskLag()/4, now)
}

// checkLag returns ErrFallingBehind or ErrThinLink if p is so far behind the quorum point that the
// group should continue without it. The caller decides whether the floor allows that.
func (tr *Tracker) checkLag(p *Peer, in Input) error {
	s := &p.stream

	// A joiner may be far behind for as long as its checkpoint shares the link with the log.
	isOverdue := !s.catchingUp && s.diskLag.exceeds(tr.timeouts.DiskLag(), in.Now)

	// The primary keeps the entries that p lacks, and so do their clients if p is required. Act
	// before those buffers are full. Calls would then wait, which would also keep p from falling
	// further behind, so it would slow the group for good.
	fillsRetryBuffer := p.stage >= Required && tr.order.History().Logged() >= in.RetryBufferBytes/2
	fillsBuffer := fillsRetryBuffer || tr.logReaches(budget.LogGrowing, in)
	blocksSoon := fillsBuffer && tr.isLagging(p, in.Now)

	lacksEntries := s.catchingUp || isMostlyInTransit(s.durable, p.held, tr.Quorum())
	hasThinLink := in.Floor.QuorumCommit && lacksEntries
	isTooFarBehind := isOverdue || blocksSoon
	switch {
	case hasThinLink && isTooFarBehind:
		return ErrThinLink
	case isOverdue:
		return ErrFallingBehind
	}
	return nil
}

// isMostlyInTransit reports whether a peer waits for its network rather than for its own work. It
// has processed the entries up to done, has received those up to arrived, and needs those up to
// last.
func isMostlyInTransit(done, arrived, last orderstate.OrderNum) bool {
	inTransit := last - min(arrived, last)
	unprocessed := arrived - min(done, arrived)
	return inTransit > unprocessed
}

// IsPrimaryFallingBehind reports whether the primary should give up its role because of its disk.
// Enough backups must be ready to continue without it.
func (tr *Tracker) IsPrimaryFallingBehind(f Floor, now time.Duration) bool {
	if !tr.diskLag.exceeds(tr.timeouts.DiskLag(), now) || !tr.SkipsSlowestDisk(f) {
		return false
	}
	canFailOver, _ := tr.CanFailOver(now)
	return canFailOver && tr.Peers.count(func(p *Peer) bool { return tr.isResponsive(p, now) }) >= f.Size()
}
