package member

import "time"

// A group is steady while every member echoes on time and nothing suggests that the group's record
// must change. The primary then needs no recent read of the store, so it reads rarely, and it
// does not look for members to evict.
//
// Frequent reads have a second purpose. If the primary was deposed and the store was then rolled
// back, both within a gap between two reads, the store shows no trace of it. The primary therefore
// asks its peers after a gap. An echo from every member rules out a successor as a read does, so it
// closes the gap as well, unless reads are failing.

// SleepIfSteady returns false at once if the group is not steady. Otherwise it returns true after
// the next tick, or as soon as the group may have stopped being steady.
func (pr *Primary) SleepIfSteady() bool {
	pr.m.mu.Lock()
	left, changed := pr.steadyFor(pr.m.Clock()), pr.m.signals.changed
	pr.m.mu.Unlock()
	if left <= 0 || pr.Ctx.Err() != nil {
		return false
	}
	timer := time.NewTimer(min(left, pr.m.UntilTick()))
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-changed: // also signalled when the role ends
	case <-pr.Ctx.Done():
	}
	return true
}

// IsSteady reports whether the group is steady.
func (pr *Primary) IsSteady() bool {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	return pr.steadyFor(pr.m.Clock()) > 0
}

// steadyFor returns how long the group stays steady if no further echo arrives. The result is not
// positive if it is not steady now. Code that ends the steady state should signal changes.state;
// otherwise it takes effect at the next tick.
func (pr *Primary) steadyFor(now time.Duration) time.Duration {
	m := pr.m
	if !pr.serving || m.stopping || pr.confirmationUsers > 0 || m.view.Primary != m.Self || pr.mayHaveRival() ||
		!pr.echoesMaySubstitute(now) {
		return 0
	}
	oldest := now
	for _, p := range pr.Tracker.peers {
		_, isRegistered := registered(m.view, p.member)
		if !p.isAvailable() || p.mayBeEvicted() || !isRegistered || p.expiredAt != 0 || p.echo == 0 ||
			p.stream == nil || p.stream.needsChecks(now) {
			return 0
		}
		oldest = min(oldest, p.echo)
	}
	return oldest + pr.timeouts.LateEcho() - now
}

// KeepConfirmed makes the primary read the store frequently until release is called. Call it before
// changing the group's record for a reason other than the state of a peer.
func (pr *Primary) KeepConfirmed() (release func()) {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	pr.confirmationUsers++
	pr.m.notify(changes{state: true})
	return func() {
		pr.m.mu.Lock()
		defer pr.m.mu.Unlock()
		pr.confirmationUsers--
	}
}

// trustsStore reports whether a read that names this primary needs no confirmation from the peers.
func (pr *Primary) trustsStore(now time.Duration) bool { return now < pr.trustedUntil }

// echoesMaySubstitute reports whether echoes may continue the sequence of reads. They never resume
// one that was interrupted: only a read, and if necessary a poll of the peers, does.
func (pr *Primary) echoesMaySubstitute(now time.Duration) bool {
	return pr.Tracker.peers.members() > 0 && pr.m.storeErr == nil && pr.m.contact.failedAt == 0 &&
		pr.trustsStore(now) && !pr.isInGap(now)
}

// substituteForRead counts the oldest echo of all members in place of a read. It does not permit
// changes of the group's record.
func (pr *Primary) substituteForRead(echo, now time.Duration) {
	if pr.echoesMaySubstitute(now) || disabled(ruleUnbrokenReads) {
		pr.trustedUntil = max(pr.trustedUntil, echo+pr.timeouts.Confirmation())
		pr.checkedAt = max(pr.checkedAt, echo)
	}
}

// recordRead records that a read of the store has completed.
func (pr *Primary) recordRead(now time.Duration) {
	if pr.isInGap(now) {
		pr.recentGapUntil = now + pr.timeouts.Confirmation() // long enough to detect a backup that left meanwhile
	}
	pr.checkedAt = now
}

func (pr *Primary) isInGap(now time.Duration) bool {
	return now-pr.checkedAt > pr.timeouts.StorePoll()*3/2
}

// IsInGap reports whether a read of the store is overdue, and echoes have not replaced it.
func (pr *Primary) IsInGap() bool {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	return pr.isInGap(pr.m.Clock())
}

// HasRecentGap reports whether the primary may have missed an election that a rollback of the store
// has since erased.
func (pr *Primary) HasRecentGap() bool {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	now := pr.m.Clock()
	return pr.isInGap(now) || now < pr.recentGapUntil
}
