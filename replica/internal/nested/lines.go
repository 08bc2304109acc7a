package nested

import (
	"fmt"
	"maps"
	"slices"
)

// lines records which lane each group serves next. A lane waits in the line of the group that will
// get its next call, its head. A line is ordered by the age of the heads, so no lane starves.
//
// A lane is in at most one line. The zero value is empty.
type lines struct {
	byGroup map[string]sortedMap[laneID] // by the number of the head; no line is empty
	places  map[laneID]place
}

// A place is the position of a lane in a line.
type place struct {
	group string
	head  uint64 // the number of the call
}

// join puts a lane at the place p, instead of any other.
func (ls *lines) join(id laneID, p place) {
	if ls.places == nil {
		ls.places = map[laneID]place{}
		ls.byGroup = map[string]sortedMap[laneID]{}
	}
	if ls.places[id] == p {
		return
	}

	ls.leave(id)
	if ls.byGroup[p.group] == nil {
		ls.byGroup[p.group] = newSortedMap[laneID]()
	}
	ls.byGroup[p.group].Set(p.head, id)
	ls.places[id] = p
}

// leave takes a lane out of its line, if it is in one.
func (ls *lines) leave(id laneID) {
	p, ok := ls.places[id]
	if !ok {
		return
	}

	delete(ls.places, id)
	line := ls.byGroup[p.group]
	line.Delete(p.head)
	if line.Len() == 0 {
		delete(ls.byGroup, p.group)
	}
}

// pop takes the first lane out of a group's line. ok is false if no lane waits for the group.
func (ls *lines) pop(group string) (id laneID, head uint64, ok bool) {
	line := ls.byGroup[group]
	if line == nil {
		return id, 0, false
	}

	head, id, _ = line.Min()
	ls.leave(id)
	return id, head, true
}

// groups returns the groups for which a lane waits, sorted by name.
func (ls *lines) groups() []string { return slices.Sorted(maps.Keys(ls.byGroup)) }

// valid returns an error unless the lines and the places describe the same lanes.
func (ls *lines) valid() error {
	waiting := 0
	for group, line := range ls.byGroup {
		if line.Len() == 0 {
			return fmt.Errorf("the line of group %q is empty", group)
		}
		for _, head := range line.Keys() {
			if id, _ := line.Get(head); ls.places[id] != (place{group, head}) {
				return fmt.Errorf("lane %v is at %v, but its place is %v", id, place{group, head}, ls.places[id])
			}
		}
		waiting += line.Len()
	}

	if waiting != len(ls.places) {
		return fmt.Errorf("%d lanes are in lines, but %d have places", waiting, len(ls.places))
	}
	return nil
}
