package record

import "fmt"

// A group without a floor gets defaultFloor as soon as defaultFloorReplicas replicas are in sync,
// because it can then lose one and keep serving.
const (
	defaultFloor         = 2
	defaultFloorReplicas = 3
)

// Floor returns the minimum number of in-sync replicas, including the primary. It is at least 1.
func (g Group) Floor() int { return max(g.MinInSync, 1) }

// JournalsMayLag reports whether one journal in an in-sync set of three or more may lack
// acknowledged entries, because replies need not wait for the slowest disk (the disk quorum rule).
// Lowering the floor ends that for new entries, but not for those that were acknowledged before.
func (g Group) JournalsMayLag() bool {
	hadFloor := g.MinInSync > 1 || g.FloorLowered
	return g.Level == "Stable" && g.HasSyncedJournals() && hadFloor
}

// needsPrimaryJournal reports whether too few copies of a write could remain without the primary's
// journal. A candidate cannot decide that, because an eviction can commit after its last read.
func (s State) needsPrimaryJournal() bool {
	remaining := len(s.InSync) - 1
	if s.Group.JournalsMayLag() {
		return remaining-1 < max(s.Group.MinInSync, 2)
	}
	return s.Group.Durability != "" && remaining < s.Group.Floor()
}

// applyDefaultFloor is part of the transition that adds a member, so no crash can separate the two.
func (c *Change) applyDefaultFloor() {
	if c.Group.MinInSync == 0 && len(c.InSync) >= defaultFloorReplicas {
		c.Group.MinInSync = defaultFloor
	}
}

// MinInSync is the Setting with which an operator sets Group.MinInSync. It must be at least 1. It
// cannot raise the floor above the size of the in-sync set, which would stop the group.
type MinInSync int

func (n MinInSync) apply(s State) (Group, error) {
	if limit := max(len(s.InSync), s.Group.Floor()); n < 1 || int(n) > limit {
		return Group{}, &InvalidError{Field: "floor",
			Reason: fmt.Sprintf("got %d, want 1 to %d while %d replicas are in-sync", n, limit, len(s.InSync))}
	}

	// One journal may still lack writes that were acknowledged under the old floor. Without this
	// flag, a recovery after a power failure could trust that journal alone, and lose them.
	if n == 1 && s.Group.MinInSync > 1 {
		s.Group.FloorLowered = true
	}
	s.Group.MinInSync = int(n)
	return s.Group, nil
}

// JournalsComplete is the Setting that clears Group.FloorLowered. The primary applies it once every
// in-sync journal has every acknowledged entry.
type JournalsComplete struct{}

func (JournalsComplete) apply(s State) (Group, error) {
	s.Group.FloorLowered = false
	return s.Group, nil
}
