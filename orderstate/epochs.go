package orderstate

import (
	"cmp"
	"fmt"
	"slices"
)

// Start is the first order number that an epoch assigns.
type Start struct {
	Epoch Epoch
	First OrderNum
}

// epochTable holds the known epoch starts, which determine the superseded entries of older epochs.
// The zero value is an empty table.
type epochTable struct {
	starts []Start // sorted by Epoch
}

// learn adds s. It fails if the table has a different start for the same epoch.
func (t *epochTable) learn(s Start) error {
	if s.Epoch == 0 || s.First == 0 {
		return fmt.Errorf("orderstate: epoch %d cannot start at %d", s.Epoch, s.First)
	}

	i, found := slices.BinarySearchFunc(t.starts, s.Epoch, func(a Start, e Epoch) int {
		return cmp.Compare(a.Epoch, e)
	})
	if !found {
		t.starts = slices.Insert(t.starts, i, s)
		return nil
	}
	if t.starts[i].First != s.First {
		return fmt.Errorf("orderstate: epoch %d has conflicting starts %d and %d", s.Epoch, t.starts[i].First, s.First)
	}
	return nil
}

// first returns the first order number of epoch e.
func (t *epochTable) first(e Epoch) (OrderNum, bool) {
	i, found := slices.BinarySearchFunc(t.starts, e, func(a Start, e Epoch) int { return cmp.Compare(a.Epoch, e) })
	if !found {
		return 0, false
	}
	return t.starts[i].First, true
}

// superseded reports whether entry k of epoch a is invalid because a later epoch starts at or
// before k.
func (t *epochTable) superseded(a Epoch, k OrderNum) bool {
	if without(r123Table) {
		return false
	}
	for i := len(t.starts) - 1; i >= 0 && t.starts[i].Epoch > a; i-- {
		if t.starts[i].First <= k {
			return true
		}
	}
	return false
}

// prune drops the epochs that are not needed to validate entries above k. An epoch is dropped if a
// later one starts at the same or a lower order number, or starts at or below k+1.
func (t *epochTable) prune(k OrderNum) {
	// Go from the newest epoch, which always stays, to the oldest. Collect the result in
	// t.starts[kept:].
	kept := len(t.starts)
	var least OrderNum // the lowest start of a later epoch
	for i := len(t.starts) - 1; i >= 0; i-- {
		s := t.starts[i]
		if kept < len(t.starts) && least <= max(s.First, min(k, lastOrderNum)+1) {
			continue
		}
		least = s.First
		kept--
		t.starts[kept] = s
	}
	t.starts = append(t.starts[:0], t.starts[kept:]...)
}

// newest returns the highest epoch whose start is known; 0 if none is.
func (t *epochTable) newest() Epoch {
	if len(t.starts) == 0 {
		return 0
	}
	return t.starts[len(t.starts)-1].Epoch
}

// isNew reports whether s is absent from the table.
func (t *epochTable) isNew(s Start) bool {
	first, ok := t.first(s.Epoch)
	return !ok || first != s.First
}

// with returns a copy of the table that includes more.
func (t *epochTable) with(more ...Start) (epochTable, error) {
	c := t.clone()
	for _, s := range more {
		if err := c.learn(s); err != nil {
			return epochTable{}, err
		}
	}
	return c, nil
}

// clone returns an independent copy.
func (t epochTable) clone() epochTable { return epochTable{slices.Clone(t.starts)} }
