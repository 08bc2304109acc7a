package membership

import (
	"cmp"
	"errors"
	"math"
	"time"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/orderstate"
)

// Limits on the service's Snapshot and Restore, whose duration depends on the size of the state.
const (
	// PauseTimeout is how long either may run without observable progress before it counts as hung.
	PauseTimeout = 5 * time.Minute
	// BlockingPauseTimeout replaces PauseTimeout while calls wait, and another replica could serve.
	BlockingPauseTimeout = time.Minute
)

// The causes of failure.
var (
	ErrHeartbeatTimeout = errors.New("replica: heartbeat timeout")
	ErrLeft             = errors.New("replica: member left the group")
	ErrExecutionStalled = errors.New(
		"replica: execution stalled while another replica is ahead; a handler may be blocked")
	ErrBacklogFull    = errors.New("replica: backlog of unexecuted requests exceeds the log limit")
	ErrCatchUpStalled = errors.New("replica: backup blocks calls: its log has stopped advancing")
	ErrAckTimeout     = errors.New("replica: backup has stopped acknowledging and the log is nearly full")
	ErrPinsLog        = errors.New("replica: a joiner stopped receiving, and the log reached half of its limit")
	ErrBlocksJoiner   = errors.New("replica: a side effect waits for this member and blocks a joiner's snapshot")
	errSkipped        = errors.New("replica: member did not take part in the takeover")
)

// failures holds the failed members, with the causes.
type failures map[*Peer]error

// CheckMembers finds the failed members, and evicts or retains each. It repeats an Evict action
// until FinishEviction is called or the member recovers. The caller must carry out the Evict
// actions of one result in one transaction, because the copies of the log were counted without all
// of those members.
func (tr *Tracker) CheckMembers(in Input) (r Result) {
	failed := failures{}
	for _, p := range tr.Peers {
		if err := tr.checkMember(p, in); err != nil {
			failed[p] = err
		}
	}

	tr.spareBackups(failed, in.Now, &r)
	evict := tr.applyFloor(failed, in, &r)

	// The failed member's disk may be one of only two that have an acknowledged write. If it left
	// now and the power failed, the recovery could trust the slowest journal, and lose that write.
	safe := !in.Floor.JournalsMayLag || tr.hasCopiesWithout(func(p *Peer) bool { return evict[p] != nil }, in.Floor)
	for _, p := range tr.Peers {
		p.evicting = evict[p] != nil
		if !p.evicting || !safe {
			continue
		}
		r.add(Evict, p, evict[p])

		// A backup that is still running will probably join again; see ExpectsBackup.
		if p.stream.open && !p.isStopping() {
			tr.rejoinBy = in.Now + tr.timeouts.Reconcile()
		}
	}
	return r
}

// checkMember returns why the primary must treat in-sync peer p as failed, or nil.
func (tr *Tracker) checkMember(p *Peer, in Input) error {
	switch {
	case p.stage != InSync:
		// p is still joining. Its eviction could reach the store before the write that adds it.
		return nil
	case p.IsLeaving():
		return ErrLeft
	case in.Now > tr.deadline(p), !p.stream.open && p.retained:
		// A retained member stays failed until it has a stream again, whatever its deadline.
		return ErrHeartbeatTimeout
	case tr.isReconnectingInVain(p, in.Now):
		// p keeps opening streams without acknowledging anything, as when the network drops large
		// packets. Each new stream resets the deadline, so the case above would never detect this.
		return ErrCatchUpStalled
	case p.IsSkipped() && tr.hasCopiesWithout((*Peer).IsSkipped, in.Floor):
		// The takeover has continued without an answer from p (skipped it), and p has not connected
		// since. Its journal may be needed until enough other disks hold the log, so it fails only
		// then.
		return errSkipped
	}
	return tr.checkProgress(p, in)
}

// deadline returns the time after which a member has failed unless it sends a message.
func (tr *Tracker) deadline(p *Peer) time.Duration {
	switch {
	case p.stream.open:
		return p.stream.lastRecv + tr.timeouts.Failure()
	case p.lostAt != 0: // its stream has broken
		return p.lostAt + tr.timeouts.Reconnect(p.RTT())
	default: // it has not connected in this epoch
		return tr.began + tr.timeouts.Failure()
	}
}

// UntilDeadline returns the time until the next heartbeat timeout of a peer, or a very long time.
func (tr *Tracker) UntilDeadline(now time.Duration) time.Duration {
	next := time.Duration(math.MaxInt64 / 2)
	for _, p := range tr.Peers {
		if left := tr.deadline(p) - now; left >= 0 {
			next = min(next, left)
		}
	}
	return next
}

// checkProgress returns an error if a peer has failed although it sends heartbeats: its execution
// has stalled, its backlog is too large, or it blocks log compaction. A slow peer that makes
// progress passes.
func (tr *Tracker) checkProgress(p *Peer, in Input) error {
	s := &p.stream
	if !s.hasState { // it cannot execute before it has restored a checkpoint
		return nil
	}

	// limit is how long the peer may take without finishing an entry. It includes the duration of
	// the primary's slowest entry (turns.longest). The peer gets more time while it runs Snapshot
	// or Restore (Paused), catches up as a joiner, or has just been repairing its state after a
	// mismatch (Resyncing).
	limit := tr.timeouts.Stall() + s.turns.longest()
	if s.report.Resyncing {
		s.resyncedAt = in.Now
	}
	if s.report.Paused || s.catchingUp {
		limit += PauseTimeout
	} else if s.resyncedAt != 0 && in.Now-s.resyncedAt <= tr.timeouts.Stall() {
		limit += tr.timeouts.Transfer() // it waited for the primary's snapshot
	}

	// A passive backup is not expected to execute. A peer that has come as far as the primary is
	// idle, or is blocked in the same handler as the primary.
	executes := !p.standing.Has(Passive) || s.catchingUp
	isBehind := s.report.Executed < in.Executed
	switch {
	case executes && isBehind && in.Now-s.progressAt > limit:
		return ErrExecutionStalled
	case s.catchingUp: // a joiner buffers its backlog outside its log, so the limits below do not apply
		return nil
	}

	// Unexecuted entries may fill the peer's log only while the primary slows down to the peer's
	// pace (isPaced). Otherwise that backlog would keep growing.
	isFull := s.backlog.wasFull || tr.hasTooManyEntries(p, in)
	if isFull && !p.isPaced(in.Now) {
		return ErrBacklogFull
	}
	return tr.checkAckLag(p, in)
}

// hasTooManyEntries reports whether p holds more unexecuted entries than a log may have.
func (tr *Tracker) hasTooManyEntries(p *Peer, in Input) bool {
	held, _ := tr.order.Acknowledged(p.ID)
	return held > p.stream.report.Executed+orderstate.OrderNum(in.MaxLogEntries)
}

func (tr *Tracker) isLogNearlyFull(in Input) bool {
	return tr.order.History().Logged() >= budget.LogNearlyFull.Of(in.MaxLogBytes)
}

// checkAckLag returns an error if backup p sends heartbeats, but its overdue acknowledgements are
// about to block the group. The primary must keep each entry until p has acknowledged it, so that
// is the case once the primary's log is three quarters full.
func (tr *Tracker) checkAckLag(p *Peer, in Input) error {
	held, _ := tr.order.Acknowledged(p.ID)
	target := tr.order.Last()
	limit := tr.timeouts.FullLogAck()
	cause := ErrAckTimeout

	// A new primary also waits for p before it serves. A passive backup could block that forever:
	// it may need a checkpoint to catch up, and cannot fetch one until serving starts. It must
	// therefore acknowledge at least one more entry within each timeout.
	blocking := !in.Serving && p.standing.Has(Passive)
	if blocking {
		target = min(held+1, target)
		limit = tr.timeouts.Stall()
		cause = ErrCatchUpStalled
	}

	// Time one entry, ackTarget, until the peer has acknowledged it. 0 stops the timing.
	switch s := &p.stream; {
	case p.stage < Required: // a joiner for which the primary does not wait yet
		s.ackTarget = 0
	case !blocking && !tr.isLogNearlyFull(in): // a late acknowledgement does no harm yet
		s.ackTarget = 0
	case s.ackTarget == 0 || held >= s.ackTarget: // start timing the next entry
		s.ackTarget = target
		s.ackTargetAt = in.Now
	case s.report.Receiving && !tr.isAtAnyBackup(s.ackTarget):
		// Data is still arriving at p, and no other backup has the entry either. All links are
		// slow, so restart the timing. Otherwise the primary would evict every backup.
		s.ackTargetAt = in.Now
	case in.Now-s.ackTargetAt > limit:
		return cause
	}
	return nil
}

// isAtAnyBackup reports whether an available backup has acknowledged entry k.
func (tr *Tracker) isAtAnyBackup(k orderstate.OrderNum) bool {
	return tr.Peers.has(func(p *Peer) bool {
		held, _ := tr.order.Acknowledged(p.ID)
		return p.IsAvailable() && held >= k
	})
}

// NeedsChecks reports whether the group's record may have to change soon for a reason other than a
// late heartbeat. If not, the caller need not call CheckMembers while all echoes are on time.
// tr.draining is a backup for whose full log new calls are waiting.
func (tr *Tracker) NeedsChecks(view record.State, in Input) bool {
	if tr.draining != nil || tr.isLogNearlyFull(in) {
		return true
	}
	return tr.Peers.has(func(p *Peer) bool { return tr.mayNeedChange(p, view, in) })
}

// mayNeedChange reports whether p may soon have to enter or leave the in-sync set. Such a change
// needs a recent read of the store, which the primary of a healthy group reads only rarely. A true
// result makes it read and check its members frequently.
func (tr *Tracker) mayNeedChange(p *Peer, view record.State, in Input) bool {
	// A peer that is not available is a joiner that awaits its admission, or a retained member. One
	// whose eviction has begun, or that has lost its registration or is stopping, is about to
	// leave.
	isLeaving := p.mayBeEvicted() || !isRegistered(view, p.Member) || p.leaving
	if !p.IsAvailable() || isLeaving {
		return true
	}

	// A member without a working stream is about to fail.
	s := &p.stream
	if tr.isReconnectingInVain(p, in.Now) || !s.open {
		return true
	}

	// A member that still sends heartbeats may be evicted soon if its execution has stalled for
	// half the limit, it is repairing its state after a mismatch (Resyncing), its log is full, an
	// acknowledgement is being timed (ackTarget), or its disk lags.
	stalled := in.Now-s.progressAt > tr.timeouts.Stall()/2 && !p.standing.Has(Passive)
	hasBacklog := s.report.LogFull || tr.hasTooManyEntries(p, in)
	acksLate := s.ackTarget != 0 || tr.isLagging(p, in.Now)
	return stalled || s.report.Resyncing || hasBacklog || acksLate
}

// spareBackups saves backups from eviction, by removing them from failed, if their only fault is a
// log full of unexecuted entries. It spares all whose log has filled during a short Snapshot
// (paused). If every backup has failed, it also spares one that is still making progress.
//
// It sets tr.draining to one spared backup, or nil. New calls wait until that one's log has space.
func (tr *Tracker) spareBackups(failed failures, now time.Duration, r *Result) {
	var spared *Peer
	allFailed := len(failed) == tr.countInSync()
	for p, cause := range failed {
		if !errors.Is(cause, ErrBacklogFull) {
			continue
		}

		// Evicting the last backup for being slow would leave the primary with the only copy.
		isNeeded := allFailed && tr.isWorking(p, now)
		paused := tr.isBrieflyPaused(p, now)
		if !paused && !isNeeded {
			continue
		}

		if paused {
			delete(failed, p)
		}

		// Of several such backups, calls wait for the best successor.
		if spared == nil || tr.compareSuccessors(p, spared, Handover{Clients: tr.order.History().Sessions()}) < 0 {
			spared = p
		}
	}

	// Progress wakes the calls that wait for the previously spared backup.
	if spared != tr.draining {
		tr.draining = spared
		r.Progress = true
	}
	delete(failed, spared)
}

// isBrieflyPaused reports whether an executing backup is in a Snapshot that is too short to count
// as a fault, or has left it too recently for sampleBacklog to have measured its pace.
func (tr *Tracker) isBrieflyPaused(p *Peer, now time.Duration) bool {
	s := &p.stream
	isRecent := s.pausedAt != 0 && now-s.pausedAt <= 2*backlogInterval
	isBrief := now-s.progressAt <= tr.timeouts.Transfer()
	return isRecent && isBrief && p.isActive()
}

// isWorking reports whether a backup with a backlog is expected to reduce it. It must have made
// progress recently. It gets extra time for the primary's slowest entry (turns.longest), which may
// take it as long.
func (tr *Tracker) isWorking(p *Peer, now time.Duration) bool {
	s := &p.stream

	// A paused or passive backup shows no progress until a whole checkpoint is done.
	if s.report.Paused || p.standing.Has(Passive) {
		return now-s.progressAt <= BlockingPauseTimeout
	}
	return now-s.progressAt <= tr.timeouts.Failure()+s.turns.longest()
}

// CheckJoiners drops the joiners that are silent, stalled or too slow, and throttles calls for one
// that cannot keep up. A required joiner has a shorter timeout, because it blocks the stable point.
func (tr *Tracker) CheckJoiners(in Input) (r Result) {
	for _, p := range tr.Peers {
		s := &p.stream
		if !s.open || !p.IsJoining() {
			continue
		}

		limit := tr.timeouts.Stall()
		if p.stage >= Required {
			limit = tr.timeouts.Failure()
		}

		// If several causes apply, the last one below is reported.
		cause := cmp.Or(tr.checkProgress(p, in), tr.checkPace(p, in, &r))

		// The primary cannot discard the entries that the joiner has yet to receive. If those have
		// filled half of its log (LogLong) and the joiner receives no more, calls would soon block.
		stoppedReceiving := in.Now-s.receivedAt > tr.timeouts.Failure()
		if tr.pinsLog(p, budget.LogLong, in) && stoppedReceiving {
			cause = ErrPinsLog
		}

		// Drop a joiner whose disk or link cannot keep up, unless the group is below its floor. It
		// then refuses calls, so a slow replica is better than none.
		if err := tr.checkLag(p, in); err != nil && !tr.IsBelow(in.Floor) {
			cause = err
		}
		if in.Now-s.lastRecv > limit {
			cause = ErrHeartbeatTimeout
		}

		if cause != nil {
			r.add(Drop, p, cause)
			tr.disconnect(p, in.Now, &r)
		}
	}
	return r
}

// pinsLog reports whether the log has reached a level of its limit while this joiner prevents
// compaction.
func (tr *Tracker) pinsLog(p *Peer, level budget.LogLevel, in Input) bool {
	// The primary could not compact beyond this point even without the joiner.
	if p.stream.received >= min(in.Executed, tr.order.Stable()) {
		return false
	}
	return tr.logReaches(level, in)
}

// logReaches reports whether the log has reached a level of its limit, in entries or in bytes.
func (tr *Tracker) logReaches(level budget.LogLevel, in Input) bool {
	h := tr.order.History()
	return int(h.Last()-h.CompactedTo()) >= level.Of(in.MaxLogEntries) || h.Logged() >= level.Of(in.MaxLogBytes)
}
