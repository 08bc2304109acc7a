package verify

import "github.com/understudy-rpc/understudy/orderstate"

// An unconfirmedReplay is a replay that no serving primary has confirmed with its digests. It may
// have diverged without a mismatch, because a primary can start a task, and lose power before any
// journal has the checksum of that entry.
type unconfirmedReplay struct {
	firstUnverified orderstate.OrderNum // the first replayed entry without a checksum, or 0
	isAccepted      bool                // an operator has consented to it, or has skipped an unverified entry
}

// AddUnverified records that entry k was replayed without a checksum, and without a primary.
func (q *Quarantine) AddUnverified(k orderstate.OrderNum) {
	if q.replay.firstUnverified == 0 || k < q.replay.firstUnverified {
		q.replay.firstUnverified = k
	}
}

// AcceptSkip records that an operator has skipped a handler whose end has no checksum. That
// handler may once have completed, and the later ones may have read its writes.
func (q *Quarantine) AcceptSkip() { q.replay.isAccepted = true }

// ForgetReplay records that a primary serves, whose digests verify this replica from now on. It
// does nothing while a mismatch is unresolved, because an operator may still promote that state.
func (q *Quarantine) ForgetReplay() {
	if len(q.pending) == 0 {
		q.replay = unconfirmedReplay{}
	}
}

// IsAccepted reports whether the state is in doubt, and becomes the group's by an operator's
// decision: despite a mismatch, after the replay of another version's log, or after a skip.
func (e Evidence) IsAccepted() bool {
	hasMismatch := e.State != nil || e.Release != nil
	if hasMismatch {
		return e.promoted
	}
	return e.replay.isAccepted
}

// AgreedUpTo returns the entry up to which this replica is known to have executed the log as its
// primaries did. covered is the result of Live.CoveredUpTo. isPassive is set if the replica
// compares the later entries with their checksums, and not with digests.
func (e Evidence) AgreedUpTo(covered orderstate.OrderNum, isPassive bool) orderstate.OrderNum {
	agreed := covered
	if e.State != nil {
		agreed = max(e.State.First, 1) - 1

		// A defect, such as an unknown timer, shows at once. Its cause may be an earlier entry,
		// whose digest has not arrived.
		if !isPassive {
			agreed = min(agreed, covered)
		}
	}

	if k := e.replay.firstUnverified; k != 0 {
		agreed = min(agreed, k-1)
	}
	return agreed
}
