package membership

import (
	"maps"
	"time"
)

// Each failure of an in-sync backup delays calls at Stable until it is evicted. A replica that
// fails repeatedly must therefore follow the primary for a while, its probation, before it is
// required again.
const (
	evictionWindow = time.Minute // evictions further apart than this are unrelated
	maxProbation   = time.Minute

	// thinLinkFactor lengthens the probation after ErrThinLink. A link that carries 97% of the
	// writes needs that long to fall noticeably behind, and its admission would delay calls.
	thinLinkFactor = 4
)

// evictions has the recent evictions by this primary, by process ID. A restarted process starts
// without a record: delaying it would leave the group short of copies while processes are crashing.
type evictions map[uint64]eviction

type eviction struct {
	at        time.Duration
	probation time.Duration // 0 after an isolated eviction
}

// record adds an eviction, and returns the probation that follows from it. A lasting cause needs
// no repetition.
func (e evictions) record(process uint64, now, minProbation time.Duration, lasting bool) time.Duration {
	maps.DeleteFunc(e, func(_ uint64, old eviction) bool { return now-old.at > old.probation+evictionWindow })

	// The probation doubles with each eviction that is still on record.
	next := eviction{at: now}
	if last, ok := e[process]; ok || lasting {
		next.probation = min(max(2*last.probation, minProbation), maxProbation)
	}
	e[process] = next
	return next.probation
}

// isOnProbation reports whether a joiner must replicate longer before it is required. Probation
// keeps a replica that fails repeatedly from delaying calls each time. It runs from when the joiner
// caught up, or last lapsed by a heartbeat timeout or a lagging disk.
func (tr *Tracker) isOnProbation(p *Peer, f Floor) bool {
	s := &p.stream
	probation := tr.evictions[p.process].probation

	// Behind a thin link, a joiner that has replayed all that it has received may still lack the
	// writes of many seconds, and calls would wait for those. Its first rounds are short, so give
	// them the time to grow until isLagging notices.
	if f.QuorumCommit && s.durable < tr.Quorum() {
		probation = max(probation, tr.timeouts.DiskLag())
	}

	tooEarly := s.lastRecv-max(s.caughtUpAt, s.lapsedAt) < probation
	isUnproven := tooEarly || tr.isLagging(p, s.lastRecv)

	// Below the floor the group refuses calls, so an unreliable member is better than none.
	return isUnproven && !tr.IsBelow(f)
}
