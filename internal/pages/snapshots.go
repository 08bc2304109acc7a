package pages

import "math/bits"

// trackedSnapshots is the number of forks within which a snapshot can be reclaimed. One that lasts
// longer costs the Map a copy of each page that it changes, once.
const trackedSnapshots = 64

// snapshots records which of the generations before a Map's own are still in use. It has a constant
// size, because a snapshot need never be reclaimed. Its methods take the Map's generation as own.
type snapshots struct {
	recent uint64     // bit i is set if generation own-1-i is in use
	floor  Generation // exceeds the generations that were in use when they left recent
}

// add returns the record for a fork of the Map.
func (s snapshots) add(own Generation) snapshots {
	if oldestIsInUse := s.recent>>(trackedSnapshots-1) != 0; oldestIsInUse {
		s.floor = own - trackedSnapshots + 1
	}
	return snapshots{recent: s.recent<<1 | 1, floor: s.floor}
}

// remove returns the record without generation g, if that is recent.
func (s snapshots) remove(own, g Generation) snapshots {
	if g < own && own-g <= trackedSnapshots {
		s.recent &^= 1 << (own - 1 - g)
	}
	return s
}

// firstUnshared returns a generation that exceeds all those in use.
func (s snapshots) firstUnshared(own Generation) Generation {
	if s.recent == 0 {
		return s.floor
	}
	return own - Generation(bits.TrailingZeros64(s.recent))
}
