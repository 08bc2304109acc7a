package simulation

import (
	"fmt"
	"slices"
)

// eventsByCell holds updates that consist of one event each.
type eventsByCell [len(Cells{})][]Update

// A numberUse is one observation of the event that a topic's number names.
type numberUse struct {
	event     Seen
	effect    string
	hasEffect bool   // false for a value, which only names its newest event
	observer  string // for messages

	// mayBeLostInTakeover is set if a takeover, and not a restore, may have lost the event.
	mayBeLostInTakeover bool
}

// checkNumbers checks that each number of a cell's topic names one event, in all histories that
// subscribers have seen and in the final one.
func (v *verifier) checkNumbers() {
	for cell := range v.rec.KeptEvents {
		for token, uses := range v.numberUses(cell) {
			if a, b, ok := findConflict(uses); ok {
				v.failf("one number, one event: in cell %d, %d names %+v and %+v", cell, token, a, b)
				return
			}
		}
	}
}

// numberUses returns all observations of a cell's events, by the topic's number.
func (v *verifier) numberUses(cell int) map[uint64][]numberUse {
	uses := map[uint64][]numberUse{}
	for _, u := range v.rec.KeptEvents[cell] {
		uses[u.Token] = append(uses[u.Token],
			numberUse{event: u.Event, effect: u.Effect, hasEffect: true, observer: "the final state"})
	}

	for _, s := range v.rec.Subscriptions {
		for _, u := range s.Updates {
			if s.Cell != cell || u.Token == 0 {
				continue
			}

			use := numberUse{event: u.State.Last, observer: fmt.Sprint(s.ID, " at ", u.At)}
			if s.Method == everyEvent {
				use.event = u.Event
				use.effect = u.Effect
				use.hasEffect = true
			}
			takeoverMayLose := !s.Stable || v.rec.Loss.Possible
			use.mayBeLostInTakeover = takeoverMayLose && !v.rec.Discarded.overlaps(u.At, u.At)
			uses[u.Token] = append(uses[u.Token], use)
		}
	}
	return uses
}

// findConflict returns two uses of one number that name different events.
func findConflict(uses []numberUse) (a, b numberUse, found bool) {
	for i, a := range uses {
		if k := slices.IndexFunc(uses[:i], a.conflictsWith); k >= 0 {
			return uses[k], a, true
		}
	}
	return numberUse{}, numberUse{}, false
}

func (a numberUse) conflictsWith(b numberUse) bool {
	if a.event != b.event {
		return true
	}
	hasOtherEffect := a.hasEffect && b.hasEffect && a.effect != b.effect

	// The documented limit: a takeover has lost the result of a side effect but not its call, which
	// then appends its event again under the same number.
	isStatedLimit := a.mayBeLostInTakeover || b.mayBeLostInTakeover
	return hasOtherEffect && !isStatedLimit
}
