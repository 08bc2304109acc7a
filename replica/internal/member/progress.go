package member

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

var (
	errExecutionStalled = errors.New(
		"replica: execution stalled while another replica is ahead; a handler may be blocked")
	errBacklogFull    = errors.New("replica: backlog of unexecuted requests exceeds the log limit")
	errCatchUpStalled = errors.New("replica: backup blocks calls: its log has stopped advancing")
	errAckTimeout     = errors.New("replica: backup has stopped acknowledging and the log is nearly full")
)

// checkProgress returns an error if a backup must be evicted although it sends heartbeats: its
// execution has stalled, its backlog is too large, or it blocks log compaction. A slow backup that
// makes progress passes.
func (tr *Tracker) checkProgress(bs *BackupStream, now time.Duration) error {
	if bs.peer.stage == stageEmpty || bs.restoredAt == 0 {
		return nil
	}
	limit := tr.m.Timeouts().Stall() + bs.turns.longest
	if bs.resyncing {
		bs.resyncedAt = now
	}
	if bs.paused || bs.catchingUp {
		limit += PauseTimeout
	} else if bs.resyncedAt != 0 && now-bs.resyncedAt <= tr.m.Timeouts().Stall() {
		limit += tr.m.Timeouts().Transfer() // it waited for the primary's snapshot
	}
	held, _ := tr.pr.state.Acknowledged(bs.peer.id)
	switch {
	case (!tr.isPassive(bs) || bs.catchingUp) && bs.executed < tr.m.Executor.Executed() && now-bs.progressAt > limit:
		return errExecutionStalled
	case bs.catchingUp: // its backlog is in its spool
		return nil
	case bs.full && bs.executed < tr.pr.state.Stable() || held > bs.executed+maxLog:
		return errBacklogFull
	}
	return bs.checkAckLag(tr.pr, held, now)
}

// needsChecks reports whether checkProgress may soon fail, or has something to record.
func (bs *BackupStream) needsChecks(now time.Duration) bool {
	pr := bs.Primary
	held, _ := pr.state.Acknowledged(bs.peer.id)
	stalled := now-bs.progressAt > pr.timeouts.Stall()/2 && !pr.Tracker.isPassive(bs)
	return stalled || bs.full || bs.resyncing || held > bs.executed+maxLog || bs.ackTarget != 0 ||
		pr.Tracker.draining != nil || pr.isLogNearlyFull()
}

func (pr *Primary) isLogNearlyFull() bool {
	return pr.state.History().Logged() >= pr.m.Memory.LogLimit()/4*3
}

// checkAckLag returns an error if a backup's acknowledgements are overdue while the log is three
// quarters full. It also detects a passive backup that keeps a new primary from serving: its
// missing entries may be compacted, and it cannot fetch a checkpoint until serving starts.
func (bs *BackupStream) checkAckLag(pr *Primary, held orderstate.OrderNum, now time.Duration) error {
	target, limit, cause := pr.state.Last(), bs.Primary.m.Timeouts().FullLogAck(), errAckTimeout
	blocking := !pr.serving && pr.Tracker.isPassive(bs)
	if blocking {
		target, limit, cause = min(held+1, target), bs.Primary.m.Timeouts().Stall(), errCatchUpStalled
	}
	switch {
	case !bs.peer.stage.isRequired() || !blocking && !pr.isLogNearlyFull():
		bs.ackTarget = 0
	case bs.ackTarget == 0 || held >= bs.ackTarget:
		bs.ackTarget, bs.ackTargetAt = target, now
	case now-bs.ackTargetAt > limit:
		return cause
	}
	return nil
}

// turnTimer measures the primary's slowest entry. A backup may need as long for the same entry.
type turnTimer struct {
	executed orderstate.OrderNum
	since    time.Duration // when executed last advanced, or the primary was idle
	longest  time.Duration
}

func (t *turnTimer) observe(now time.Duration, executed, last orderstate.OrderNum) {
	if executed != t.executed || executed >= last || t.since == 0 {
		t.executed, t.since = executed, now
	}
	t.longest = max(t.longest, now-t.since)
}

// spareLastBackup removes a backup from failed if none would remain otherwise, and if its log is
// full only because it is slow or busy with a checkpoint. New calls then wait until it has space.
func (tr *Tracker) spareLastBackup(failed []FailedMember, now time.Duration) []FailedMember {
	var spared *BackupStream
	if len(failed) > 0 && len(failed) == tr.peers.count(func(p *peer) bool { return p.stage == stageInSync }) {
		for _, f := range failed {
			bs := tr.peers[replicaID(f.Member)].stream
			if errors.Is(f.Cause, errBacklogFull) && bs.isWorking(now) &&
				(spared == nil || tr.isBetterSuccessor(bs, spared)) {
				spared = bs
			}
		}
	}
	if spared != tr.draining {
		tr.draining = spared
		tr.m.notify(changes{acked: true})
	}
	return slices.DeleteFunc(failed, func(f FailedMember) bool { return spared != nil && f.Member == spared.Member })
}

// isWorking reports whether a backup with a backlog is expected to reduce it.
func (bs *BackupStream) isWorking(now time.Duration) bool {
	if bs.paused || bs.Primary.Tracker.isPassive(bs) {
		return now-bs.progressAt <= blockingPauseTimeout
	}
	return now-bs.progressAt <= bs.Primary.m.Timeouts().Failure()+bs.turns.longest
}

// CheckMembers returns the unreachable or stalled members to evict. Those needed for MinInSync are
// retained instead. Backups have the failure timeout from the start of the epoch to connect.
func (tr *Tracker) CheckMembers() []FailedMember {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	var failed []FailedMember
	now := tr.m.detectorTime()
	for _, p := range tr.peers {
		p.trackRegistration(tr.m.view, now)
		bs := p.stream
		switch {
		case p.stage != stageInSync: // an eviction must not overtake the write that adds the member
		case p.hasLeft(tr.m.view):
			failed = append(failed, FailedMember{p.member, errDeregistered})
		case now > tr.heartbeatDeadline(p), bs == nil && p.retained:
			failed = append(failed, FailedMember{p.member, errHeartbeatTimeout})
		case bs != nil:
			if err := tr.checkProgress(bs, now); err != nil {
				failed = append(failed, FailedMember{p.member, err})
			}
		}
	}
	failed = tr.applyFloor(tr.spareLastBackup(failed, now), now)
	for _, p := range tr.peers {
		p.evicting = slices.ContainsFunc(failed, func(f FailedMember) bool { return f.Member == p.member })
		if p.evicting && p.stream != nil {
			tr.rejoinBy = now + tr.m.Timeouts().Reconcile()
		}
	}
	return failed
}

// heartbeatDeadline returns the time after which a member has failed unless it sends a message.
func (tr *Tracker) heartbeatDeadline(p *peer) time.Duration {
	switch t := tr.m.Timeouts(); {
	case p.stream != nil:
		return p.stream.lastRecv + t.Failure()
	case p.lost != 0:
		return p.lost + t.Reconnect(p.rtt)
	default:
		return tr.began + t.Failure()
	}
}

// UntilNextCheck returns when CheckMembers is due in a group that is not steady: after interval, or
// earlier if a member's heartbeat times out.
func (tr *Tracker) UntilNextCheck(interval time.Duration) time.Duration {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	now := tr.m.Clock()
	for _, p := range tr.peers {
		if left := tr.heartbeatDeadline(p) - now; left >= 0 {
			interval = min(interval, left+timerSlack)
		}
	}
	return interval
}

// DropFailedJoiners disconnects unreachable or stalled joiners. A joiner in the required set has a
// shorter timeout, because it blocks the stable point.
func (tr *Tracker) DropFailedJoiners() {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	now := tr.m.detectorTime()
	for _, p := range tr.peers {
		bs := p.stream
		if bs == nil || !bs.isJoining() {
			continue
		}
		limit := tr.m.Timeouts().Stall()
		if p.stage >= stageRequired {
			limit = tr.m.Timeouts().Failure()
		}
		cause := cmp.Or(tr.checkProgress(bs, now), tr.checkPace(bs, now))
		if bs.pinsLog(2) && now-bs.receivedAt > tr.m.Timeouts().Failure() {
			cause = errPinsLog
		}
		if now-bs.lastRecv > limit {
			cause = errHeartbeatTimeout
		}
		if cause != nil {
			tr.drop(bs, cause)
		}
	}
}
