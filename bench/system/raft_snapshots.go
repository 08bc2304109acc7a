package system

import "github.com/understudy-rpc/understudy/bench/control"

// A snapshotSchedule asks for a snapshot when the log weighs twice as much as the state, and has at
// least 32 MiB or snapshotEntries entries. Understudy decides on a checkpoint in the same way.
type snapshotSchedule struct {
	logged  int     // bytes since the last snapshot
	entries int     // since the last snapshot
	ratio   float64 // of the log's weight to the state's size, at which the next one is due
}

// newSnapshotSchedule gives each node another first ratio, so that the nodes take turns.
func newSnapshotSchedule(self control.Peer, nodes int) snapshotSchedule {
	return snapshotSchedule{ratio: 1 + float64(self.ID)/float64(nodes)}
}

// add counts an entry, and reports whether a snapshot is due. The sizes are in bytes.
func (s *snapshotSchedule) add(entrySize, stateSize int) (isDue bool) {
	const entryWeight = 2 << 10 // bytes, as in replica/internal/wal
	s.logged += entrySize
	s.entries++

	weight := float64(s.logged + s.entries*entryWeight)
	isLong := s.logged >= 32<<20 || s.entries >= snapshotEntries
	isDue = isLong && weight >= s.ratio*float64(stateSize)
	if isDue {
		*s = snapshotSchedule{ratio: 2}
	}
	return isDue
}
