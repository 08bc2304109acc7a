package member

import (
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
	limit := tr.m.Timeouts().Stall()
	if tr.isDonor(bs) || bs.resyncing {
		bs.donatedAt = now
	}
	if bs.donatedAt != 0 && now-bs.donatedAt <= tr.m.Timeouts().Stall() {
		limit += tr.m.Timeouts().Transfer() // the snapshot paused its execution
	}
	held, _ := tr.pr.state.Acknowledged(bs.peer.id)
	switch {
	case !tr.isPassive(bs) && bs.executed < tr.m.Executor.Executed() && now-bs.progressAt > limit:
		return errExecutionStalled
	case bs.full && bs.executed < tr.pr.state.Stable() || held > bs.executed+maxLog:
		return errBacklogFull
	}
	return bs.checkAckLag(tr.pr, held, now)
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
	case !bs.peer.stage.isRequired() || !blocking && pr.state.History().Logged() < pr.m.Memory.LogLimit()/4*3:
		bs.ackTarget = 0
	case bs.ackTarget == 0 || held >= bs.ackTarget:
		bs.ackTarget, bs.ackTargetAt = target, now
	case now-bs.ackTargetAt > limit:
		return cause
	}
	return nil
}

// isDonor reports whether a backup is sending a snapshot to a joiner.
func (tr *Tracker) isDonor(bs *BackupStream) bool {
	return tr.peers.contains(func(p *peer) bool {
		return p.stage == stageEmpty && p.stream != nil && p.stream.donor == bs.peer.member.Name
	})
}

// CheckMembers returns the unreachable or stalled members to evict. Those needed for MinInSync are
// retained instead. Backups have the failure timeout from began, the start of the epoch, to connect.
func (tr *Tracker) CheckMembers(began time.Duration) []FailedMember {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	var failed []FailedMember
	now := tr.m.Clock()
	for _, p := range tr.peers {
		bs := p.stream
		switch {
		case p.stage != stageInSync: // an eviction must not overtake the write that adds the member
		case p.hasLeft(tr.m.view):
			failed = append(failed, FailedMember{p.member, errDeregistered})
		case bs != nil && now-bs.lastRecv > tr.m.Timeouts().Failure(),
			bs == nil && p.retained,
			bs == nil && p.lost != 0 && now-p.lost > tr.m.Timeouts().Reconnect(0),
			bs == nil && p.lost == 0 && now-began > tr.m.Timeouts().Failure():
			failed = append(failed, FailedMember{p.member, errHeartbeatTimeout})
		case bs != nil:
			if err := tr.checkProgress(bs, now); err != nil {
				failed = append(failed, FailedMember{p.member, err})
			}
		}
	}
	failed = tr.applyFloor(failed, now)
	for _, p := range tr.peers {
		p.evicting = slices.ContainsFunc(failed, func(f FailedMember) bool { return f.Member == p.member })
	}
	return failed
}

// DropFailedJoiners disconnects unreachable or stalled joiners. A joiner in the required set has a
// shorter timeout, because it blocks the stable point.
func (tr *Tracker) DropFailedJoiners() {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	now := tr.m.Clock()
	for _, p := range tr.peers {
		bs := p.stream
		if bs == nil || !bs.isJoining() {
			continue
		}
		limit := tr.m.Timeouts().Stall()
		if p.stage >= stageRequired {
			limit = tr.m.Timeouts().Failure()
		}
		cause := tr.checkProgress(bs, now)
		if now-bs.lastRecv > limit {
			cause = errHeartbeatTimeout
		}
		if cause != nil {
			tr.drop(bs, cause)
		}
	}
}
