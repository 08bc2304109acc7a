package member

import (
	"errors"
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

// This file has what becomes of a replica that is heard, and holds all, and doesn't execute:
// heartbeats aren't progress. Such a backup leaves in-sync; such a primary ends, if another replica
// has got further.

var (
	errExecutionStalled = fmt.Errorf(
		"replica: another replica has executed more, and nothing was executed here for %v: a handler hangs",
		stallTimeout,
	)
	errBacklogFull    = errors.New("replica: it holds more messages that it hasn't executed than a log may have")
	errCatchUpStalled = fmt.Errorf("replica: calls wait for it, and what it holds of the order hasn't grown for %v",
		stallTimeout)
	errAckTimeout = fmt.Errorf("replica: the log is nearly full, since it hasn't acknowledged for %v what was ordered",
		fullLogAckTimeout)
)

// stuck says why a follower that is heard can't stay: it executes nothing though there is something
// to execute; or what it hasn't executed is more than a log may have; or it holds up the log of
// all. A slow one that moves stays.
func (tr *Tracker) checkProgress(bs *BackupStream, now time.Duration) error {
	if bs.peer.stage == stageEmpty || bs.restoredAt == 0 {
		return nil
	}
	limit := stallTimeout
	if tr.isDonor(bs) || bs.resyncing {
		bs.donatedAt = now
	}
	if bs.donatedAt != 0 && now-bs.donatedAt <= stallTimeout {
		limit += TransferTimeout // its Snapshot took a turn, and it has to catch up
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

// lags says why calls are about to wait for a follower that holds the order up to held: the log is
// three quarters full, and for a while it hasn't acknowledged what was ordered by then, which is
// noted here. Or they wait already, since the gate does, for a passive one that comes to hold no
// more: what it lacks may be forgotten here, and a state is only given once the gate is open.
func (bs *BackupStream) checkAckLag(pr *Primary, held orderstate.OrderNum, now time.Duration) error {
	owes, limit, cause := pr.state.Last(), fullLogAckTimeout, errAckTimeout
	waits := !pr.serving && pr.Tracker.isPassive(bs)
	if waits {
		owes, limit, cause = min(held+1, owes), stallTimeout, errCatchUpStalled
	}
	switch {
	case !bs.peer.stage.isRequired() || !waits && pr.state.History().Logged() < pr.m.Memory.LogLimit()/4*3:
		bs.ackTarget = 0
	case bs.ackTarget == 0 || held >= bs.ackTarget:
		bs.ackTarget, bs.ackTargetAt = owes, now
	case now-bs.ackTargetAt > limit:
		return cause
	}
	return nil
}

// gives says whether a follower is giving a joiner its snapshot.
func (tr *Tracker) isDonor(bs *BackupStream) bool {
	return tr.peers.contains(func(p *peer) bool {
		return p.stage == stageEmpty && p.stream != nil && p.stream.donor == bs.peer.member.Name
	})
}

// Gone lists the members that aren't there, or don't move. began is when the epoch did: peers that
// answered have Silence to open their streams. Members that the floor needs are retained instead.
func (tr *Tracker) CheckMembers(began time.Duration) []FailedMember {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	var failed []FailedMember
	now := tr.m.Clock()
	for _, p := range tr.peers {
		bs := p.stream
		switch {
		case p.stage != stageInSync: // its removal must come after it was added
		case p.hasLeft(tr.m.view):
			failed = append(failed, FailedMember{p.member, errDeregistered})
		case bs != nil && now-bs.lastRecv > HeartbeatTimeout,
			bs == nil && p.retained,
			bs == nil && p.lost != 0 && now-p.lost > ReconnectTimeout,
			bs == nil && p.lost == 0 && now-began > HeartbeatTimeout:
			failed = append(failed, FailedMember{p.member, errHeartbeatTimeout})
		case bs != nil:
			if err := tr.checkProgress(bs, now); err != nil {
				failed = append(failed, FailedMember{p.member, err})
			}
		}
	}
	return tr.applyFloor(failed, now)
}

// DropSilent cuts the joiners that aren't heard, or don't move: one that is counted holds up the
// stable point.
func (tr *Tracker) DropFailedJoiners() {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	now := tr.m.Clock()
	for _, p := range tr.peers {
		bs := p.stream
		if bs == nil || !bs.isJoining() {
			continue
		}
		limit := joinHeartbeatTimeout
		if p.stage >= stageRequired {
			limit = HeartbeatTimeout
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
