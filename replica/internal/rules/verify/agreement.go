package verify

import "github.com/understudy-rpc/understudy/orderstate"

// An unconfirmedReplay is a replay that no serving primary has confirmed with its digests. It may
// have diverged without a mismatch, because a primary can start a task, and lose power before any
// journal has the checksum of that entry.
type unconfirmedReplay struct {
	firstUnverified orderstate.OrderNum // the first replayed entry without a checksum, or 0
	isAccepted      bool                // an operator has consented to it, or has skipped an unverified entry
}

// AddUnverified records that nothing could verify the replay of entry k: the log has no checksum
// for it, and no primary was serving. Only the earliest such entry is kept.
func (q *Quarantine) AddUnverified(k orderstate.OrderNum) {
	if q.replay.firstUnverified == 0 || k < q.replay.firstUnverified {
		q.replay.firstUnverified = k
	}
}

// AcceptSkip records that an operator has skipped a crashing handler, and that no checksum shows
// how that handler first ended. It may have completed, and later handlers may have read its writes,
// so the replay may differ from the original execution.
func (q *Quarantine) AcceptSkip() { q.replay.isAccepted = true }

// ForgetReplay discards the doubts about an unconfirmed replay, once a primary serves whose digests
// verify this replica. It does nothing while a mismatch is unresolved, because an operator may
// still promote this state, and the doubts then say which work must be held back.
func (q *Quarantine) ForgetReplay() {
	if len(q.pending) == 0 { // the unresolved mismatches
		q.replay = unconfirmedReplay{}
	}
}

// IsAccepted reports whether this replica's state may differ from the original execution of the
// log, and an operator has nevertheless made it the group's. The operator has promoted the replica
// despite a mismatch, has consented to the replay of another version's log, or has skipped a
// handler.
func (e Evidence) IsAccepted() bool {
	hasMismatch := e.State != nil || e.Release != nil // against the state, or against this build
	if hasMismatch {
		return e.promoted // consent or a skip does not cover a known mismatch
	}
	return e.replay.isAccepted
}

// AgreedUpTo returns the last entry up to which this replica is known to have executed the log as
// its primaries did. covered is the last entry whose digest it has compared with a primary's.
// isPassive is set if it verifies the later entries with their logged checksums instead.
func (e Evidence) AgreedUpTo(covered orderstate.OrderNum, isPassive bool) orderstate.OrderNum {
	agreed := covered
	if e.State != nil { // the first mismatch that makes the state suspect
		agreed = max(e.State.First, 1) - 1 // the entry before the first mismatch

		// Some mismatches, such as an unknown timer, show at once. The cause may be an earlier
		// entry, whose digest has not arrived.
		if !isPassive {
			agreed = min(agreed, covered)
		}
	}

	if k := e.replay.firstUnverified; k != 0 { // a replay that nothing has verified may have diverged unnoticed
		agreed = min(agreed, k-1)
	}
	return agreed
}
