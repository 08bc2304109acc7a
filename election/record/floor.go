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
	s.Group.MinInSync = int(n)
	return s.Group, nil
}
