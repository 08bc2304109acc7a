package record

import (
	"fmt"
	"slices"
)

// Durability is the Setting that raises Group.Durability. It must equal [State.CommonDurability].
type Durability string

// durabilities lists the known durabilities, weakest first.
var durabilities = []string{"", "async", Synced}

// Satisfies reports whether d is at least the required durability. An unknown durability is
// comparable only with itself.
func (d Durability) Satisfies(required string) bool {
	if required == QuorumSynced {
		required = Synced
	}
	if string(d) == required {
		return true
	}

	rank := slices.Index(durabilities, required)
	return rank >= 0 && slices.Index(durabilities, string(d)) > rank
}

// CommonDurability returns the strongest durability that every in-sync member and every other
// registered replica has. It returns Group.Durability if that is stronger, or if an in-sync member
// is not registered.
func (s State) CommonDurability() string {
	if s.Group.HasSyncedJournals() { // none is stronger, and only a handover may end quorum commit
		return s.Group.Durability
	}
	for _, m := range s.InSync {
		if _, ok := s.registered(m); !ok {
			return s.Group.Durability
		}
	}
	for _, d := range slices.Backward(durabilities) {
		lacks := func(r Replica) bool { return !Durability(r.Durability).Satisfies(d) }
		if Durability(d).Satisfies(s.Group.Durability) && !slices.ContainsFunc(s.Replicas, lacks) {
			return d
		}
	}
	return s.Group.Durability
}

func (d Durability) apply(s State) (Group, error) {
	if string(d) != s.CommonDurability() {
		return Group{}, ErrStaleView
	}
	s.Group.Durability = string(d)
	return s.Group, nil
}

// checkDurability returns an *InvalidError if r is less durable than the group.
func (s State) checkDurability(r Replica) error {
	if Durability(r.Durability).Satisfies(s.Group.Durability) {
		return nil
	}
	return &InvalidError{Field: "durability",
		Reason: fmt.Sprintf("is %q, but the group requires %q", r.Durability, s.Group.Durability)}
}
