package orderstate

import (
	"errors"
	"slices"
)

// retainedStarts is how many recent epoch starts a durable history retains even if it no longer
// needs them itself. A replica that returns after an absence compares its journal with them.
const retainedStarts = 64

// EpochAt returns the epoch that ordered entry k, given epoch starts in any order. It returns 0 if
// all of them are above k.
func EpochAt(starts []Start, k OrderNum) Epoch {
	var e Epoch
	for _, s := range starts {
		if s.First <= k {
			e = max(e, s.Epoch)
		}
	}
	return e
}

// CountDiverged returns how many entries at the end of a log are not in the group's history. The
// log ends at entry last; own and group list where the epochs start in each history. An epoch
// assigns each order number once, so two histories are equal up to an entry that the same epoch
// ordered in both.
//
// The count is a lower bound if the histories diverged before the oldest known start. It is an
// error if the log ends before the oldest start of the group.
//
// For example, a returning replica has the entries up to 12 from epoch 1, but the group's epoch 2
// starts at 10. The count is 3.
func CountDiverged(own []Start, last OrderNum, group []Start) (uint64, error) {
	// EpochAt returns 0 for an entry that precedes all the given starts.
	if last > 0 && EpochAt(group, last+1) == 0 {
		return 0, errors.New("orderstate: the log ends before the oldest epoch that the group has retained")
	}

	// Step back from the end of the log, one epoch start at a time, until the histories agree.
	all := slices.Concat(own, group)
	common := last
	for common > 0 {
		ownEpoch := EpochAt(own, common)
		groupEpoch := EpochAt(group, common)
		isUnknown := ownEpoch == 0 || groupEpoch == 0
		if ownEpoch == groupEpoch || isUnknown {
			break
		}

		first := OrderNum(1) // the highest epoch start in either history that is at most common
		for _, s := range all {
			if s.First <= common {
				first = max(first, s.First)
			}
		}
		common = first - 1
	}
	return uint64(last - common), nil
}
