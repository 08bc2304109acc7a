package mover

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/understudy-rpc/understudy/election"
)

// To returns the plan that moves slots to a group, which must be passed to Run as well. It needs
// only that group and the slots' owners.
func To(group string, slots []int) Planner {
	slots = slices.Compact(slices.Sorted(slices.Values(slots)))
	return func(l *Layout) (moves []Move, err error) {
		for _, id := range slots {
			switch from := l.Owner(id); {
			case from == nil:
				return nil, l.errNoOwner(id)
			case from.Name != group:
				moves = addMove(moves, from, group, id)
			}
		}
		return moves, nil
	}
}

func (l *Layout) errNoOwner(id int) error {
	if g := l.Group(l.Map.Owner(id)); g.Err != nil {
		return fmt.Errorf("the owner of slot %d does not respond: %w", id, g.Err)
	}
	return noOwnerError{id, l.Holder(id)}
}

// noOwnerError matches errConflict, because a survey can miss the owner of a slot that is moving.
type noOwnerError struct {
	slot   int
	holder string
}

func (noOwnerError) Is(target error) bool { return target == errConflict }

func (e noOwnerError) Error() string {
	return fmt.Sprintf("no group owns slot %d; if %s was restored or replaced, run understudyctl shards adopt",
		e.slot, e.holder)
}

// Balance returns the plan that gives all groups, except those to be drained, the same number of
// slots (to within one). It moves as few slots as possible.
func Balance(drain ...string) Planner {
	return func(l *Layout) (moves []Move, err error) {
		if err := l.CheckComplete(); err != nil {
			return nil, err
		}

		owned := map[*Group][]int{}
		for id := range election.Slots {
			g := l.Owner(id)
			if g == nil {
				return nil, l.errNoOwner(id)
			}
			owned[g] = append(owned[g], id)
		}
		stay := slices.DeleteFunc(slices.Clone(l.Groups), func(g *Group) bool { return slices.Contains(drain, g.Name) })
		if len(stay) == 0 {
			return nil, fmt.Errorf("no other group of %s can take the slots", l.Service)
		}

		// The groups with the most slots keep the remainder of the division.
		slices.SortStableFunc(stay, func(a, b *Group) int { return len(owned[b]) - len(owned[a]) })
		quota := map[*Group]int{}
		for i, g := range stay {
			quota[g] = election.Slots / len(stay)
			if i < election.Slots%len(stay) {
				quota[g]++
			}
		}

		// Each slot above a group's quota goes to the first group that is below its own. A group
		// to be drained has the quota 0.
		for _, from := range l.Groups {
			if len(drain) > 0 && quota[from] > 0 { // draining takes no slots from the groups that stay
				continue
			}
			for _, id := range owned[from][min(quota[from], len(owned[from])):] {
				to := stay[slices.IndexFunc(stay, func(g *Group) bool { return len(owned[g]) < quota[g] })]
				owned[to] = append(owned[to], id)
				moves = addMove(moves, from, to.Name, id)
			}
		}
		return moves, nil
	}
}

// Drain moves all slots out of the given groups and removes the groups from the map. It returns the
// last layout that includes them.
func (m *Mover) Drain(ctx context.Context, groups ...string) (*Layout, error) {
	if err := m.Run(ctx, Balance(groups...), groups...); err != nil {
		return nil, err
	}
	l, err := m.Survey(ctx, false, groups...)
	if err != nil {
		return nil, err
	}
	if moves, err := Balance(groups...)(l); err != nil || len(moves)+len(l.Interrupted()) > 0 {
		return nil, fmt.Errorf("confirm that the groups are empty: %w", cmp.Or(err, errConflict))
	}
	return l, m.updateMap(ctx, func(next *election.ShardMap) error { return remove(next, groups) })
}

// remove deletes groups without slots from the map.
func remove(m *election.ShardMap, groups []string) error {
	old := m.Clone()
	m.Groups = slices.DeleteFunc(m.Groups, func(name string) bool { return slices.Contains(groups, name) })
	for id := range m.Owners {
		i := slices.Index(m.Groups, old.Owner(id))
		if i < 0 {
			return errConflict
		}
		m.Owners[id] = uint8(i)
	}
	return nil
}
