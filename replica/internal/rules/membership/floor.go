package membership

import (
	"errors"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/orderstate"
)

// blockedSnapshotTimeout is how long a joiner's snapshot waits for a handler whose side effect
// waits for a retained member. That member is then revoked.
const blockedSnapshotTimeout = 2 * time.Second

// A Floor is the minimum number of in-sync replicas, including the primary.
type Floor struct {
	MinInSync      int  // as configured
	Stopping       bool // this replica has begun a graceful stop
	JournalsMayLag bool // see record.Group.JournalsMayLag
	QuorumCommit   bool // see record.Group.HasQuorumCommit
}

// Size returns the minimum. It is at least two while the primary is stopping, because another
// replica must keep the state.
func (f Floor) Size() int {
	if f.Stopping {
		return max(f.MinInSync, 2)
	}
	return max(f.MinInSync, 1)
}

// MustRetain reports whether a failed member must stay in-sync, given the number of responsive
// replicas that would remain, including the deciding one.
func (f Floor) MustRetain(responsive int) bool { return max(responsive, 1) < f.Size() }

// MustRetainPrimary reports whether the primary of view, which has a journal, must stay in-sync
// when it is replaced. Its journal then stays one of the copies that the floor promises. Only the
// replicas named in responsive count, because a registration outlives its process.
func (f Floor) MustRetainPrimary(view record.State, responsive []string) bool {
	remaining := 0
	for _, r := range view.Replicas {
		if r.Name != view.Primary.Name && view.Eligible(r) && slices.Contains(responsive, r.Name) {
			remaining++
		}
	}
	return f.MustRetain(remaining)
}

// RetainUnanswered retains p during a takeover if too few other peers have answered to evict it,
// and reports whether p is retained. waiting lists the peers that the takeover still waits for. If
// journals may lag, a takeover does not know whether the group needs p's, and skips p instead.
func (ps Peers) RetainUnanswered(p *Peer, waiting []orderstate.Replica, f Floor) bool {
	answered := ps.count(func(q *Peer) bool { return !q.retained && !slices.Contains(waiting, q.ID) })
	p.retained = p.retained || f.MustRetain(1+answered)
	if !p.retained && f.JournalsMayLag {
		p.Skip()
	}
	return p.retained
}

// Skip lets a takeover continue without an answer from p, which stays in-sync. The primary evicts
// it as soon as enough other disks hold the log.
func (p *Peer) Skip() {
	p.retained = true
	p.skipped = true
}

// IsSkipped reports whether a takeover has skipped the peer, and it has not connected since.
func (p *Peer) IsSkipped() bool { return p.skipped && !p.inEpoch && !p.stream.open }

// RecordAnswer ends the retention of a peer that has answered the takeover late. p may be nil.
func (p *Peer) RecordAnswer() {
	if p != nil {
		p.retained = false
		p.skipped = false
	}
}

// HasAcknowledgedEpoch reports whether the peer has sent an acknowledgement to this primary.
func (p *Peer) HasAcknowledgedEpoch() bool { return p.inEpoch }

// applyFloor returns the failed members to remove from the store's in-sync set, and retains the
// others. It also ends the retention of members that have resumed.
func (tr *Tracker) applyFloor(failed failures, in Input, r *Result) (evict failures) {
	responsive := tr.resumeAndCount(failed, in.Now, r)

	// A member with a slow disk or a thin link still works, so it is evicted only if no member has
	// failed, and the floor holds without it.
	if len(failed) == 0 && !in.Floor.MustRetain(responsive-1) {
		if p, cause := tr.findFallingBehind(in); p != nil {
			failed[p] = cause
		}
	}

	if !in.Floor.MustRetain(responsive) {
		return failed
	}

	// An eviction would now let the waiting replies leave with too few copies, and would bar an
	// intact replica from election. If the primary then crashed, those writes would be lost.
	return tr.retainFailed(failed, in, r)
}

// resumeAndCount ends the retention of the members that have recovered, and returns the number of
// responsive replicas, including the primary. The caller evicts the members in failed only if that
// number reaches the floor.
func (tr *Tracker) resumeAndCount(failed failures, now time.Duration, r *Result) (responsive int) {
	responsive = 1
	for _, p := range tr.Peers {
		// Only a backup with a recent message justifies the eviction of another. Backups that stall
		// together are thus retained together.
		if !tr.isResponsive(p, now) || failed[p] != nil {
			continue
		}

		// A retained member has recovered once it has acknowledged this epoch (inEpoch) and all
		// entries before it, which it may have missed during the takeover. A revoked one was
		// removed from the store's in-sync set meanwhile, and must join again.
		mayResume := p.retained && !p.revoked
		if mayResume && p.inEpoch && tr.hasAcknowledged(p, tr.order.First()-1) {
			p.retained = false
			r.Peers = true
			r.add(Resume, p, nil)
		}

		// If the store has not answered a request to evict p (evictionUnknown), that may still
		// commit, so the floor cannot rely on p.
		if !p.retained && !p.evictionUnknown {
			responsive++
		}
	}
	return responsive
}

// findFallingBehind returns an available member that cannot keep up and the cause, or nil.
func (tr *Tracker) findFallingBehind(in Input) (_ *Peer, cause error) {
	for _, p := range tr.Peers {
		if err := tr.checkLag(p, in); err != nil && p.IsAvailable() {
			return p, err
		}
	}
	return nil, nil
}

// retainFailed keeps the failed members in the in-sync set, because evicting them would leave fewer
// replicas than the floor. It normally returns no member. To break the deadlock below, it returns
// those to revoke: they leave the store's in-sync set, but replies still wait for them.
func (tr *Tracker) retainFailed(failed failures, in Input, r *Result) (evict failures) {
	evict = failures{}

	// A handler may run a side effect only once every electable member has its request, so it waits
	// for the failed members. A joiner could replace those, but needs a snapshot, which in turn
	// waits for that handler to return.
	deadlocked := in.EffectWaits && tr.isSnapshotOverdue(in)
	for p, cause := range failed {
		if !p.retained {
			tr.retain(p, cause, r)
		}
		promptRecovery(p, cause, in.Floor, r) // may close its stream, so that it reconnects or joins again

		// The side effect may run once no electable member lacks its request. A member that has the
		// whole log is no obstacle.
		if deadlocked && !p.revoked && !tr.hasAcknowledged(p, tr.order.Last()) {
			evict[p] = ErrBlocksJoiner // FinishEviction revokes it
		}
	}

	r.Progress = r.Progress || deadlocked // wakes the side effect, which has no timer of its own
	return evict
}

// promptRecovery closes the stream of a retained member if that helps the member to recover.
func promptRecovery(p *Peer, cause error, f Floor, r *Result) {
	switch {
	case !p.stream.open: // there is nothing to close
	case f.Stopping: // the primary is about to exit, and needs this member to keep the state
	case p.IsLeaving(): // its last acknowledgements let both replicas write a checkpoint
	case errors.Is(cause, ErrHeartbeatTimeout): // it may still receive heartbeats, and suspect nothing
		r.add(Reset, p, cause)
	default:
		r.add(Expel, p, nil) // it is stuck, and recovers only by joining again
	}
}

// isResponsive reports whether p is in-sync, and has sent a message within half the failure
// timeout.
func (tr *Tracker) isResponsive(p *Peer, now time.Duration) bool {
	return p.stage == InSync && p.stream.open && now-p.stream.lastRecv <= tr.timeouts.Failure()/2
}

// retain keeps a failed member in-sync. A new primary may start serving without it.
func (tr *Tracker) retain(p *Peer, cause error, r *Result) {
	p.retained = true
	r.Peers = true
	r.merge(tr.order.Exempt(p.ID))
	r.add(Retain, p, cause)
}

// Available returns the number of in-sync replicas that are not retained, including the primary.
func (tr *Tracker) Available() int { return 1 + tr.Peers.count((*Peer).IsAvailable) }

func (tr *Tracker) countInSync() int {
	return tr.Peers.count(func(p *Peer) bool { return p.stage == InSync })
}

// IsBelow reports whether too few replicas are available to order a new request.
func (tr *Tracker) IsBelow(f Floor) bool { return f.Size() > 1 && tr.Available() < f.Size() }

// MayStabilize reports whether a new entry can become stable without another replica's start. A
// retained member without a stream prevents that.
func (tr *Tracker) MayStabilize() bool {
	return !tr.Peers.has(func(p *Peer) bool { return p.retained && !p.stream.open })
}

// HasLogEnded reports whether the primary must order nothing, because a member that the floor needs
// has learned its last entry and will acknowledge no other. A joiner ends that: its snapshot may
// need further entries, and it will acknowledge them.
func (tr *Tracker) HasLogEnded(f Floor) bool {
	hasPromised := tr.Peers.has(func(p *Peer) bool { return p.stage == InSync && p.knowsEnd })
	return hasPromised && tr.IsBelow(f) && !tr.Peers.has((*Peer).IsJoining)
}

// HasStoppingBackup reports whether a connected member has begun a graceful stop.
func (tr *Tracker) HasStoppingBackup(now time.Duration) bool {
	return tr.Peers.has(func(p *Peer) bool { return p.stage == InSync && p.isStopping() && tr.isConnected(p, now) })
}

// hasRetained reports whether a member is retained. That does not depend on the present floor:
// after an operator has lowered it, the member can still be elected until its eviction commits.
func (tr *Tracker) hasRetained() bool { return tr.Peers.has((*Peer).IsRetained) }

// MustRefuseCalls reports whether new calls fail. Below a floor that only a stop has raised, they
// wait for the successor instead.
func (tr *Tracker) MustRefuseCalls(f Floor) bool { return tr.IsBelow(Floor{MinInSync: f.MinInSync}) }

// MustRefuseSessions reports whether the entry that opens a session could not become stable.
func (tr *Tracker) MustRefuseSessions(f Floor) bool {
	return tr.hasRetained() && tr.MustRefuseCalls(f)
}

// HasUnknownLog reports whether a retained member may hold entries that this primary has not seen.
// The takeover has continued without the log of a retained or skipped member. That log stays
// unknown until the member's first acknowledgement in this epoch (inEpoch).
func (tr *Tracker) HasUnknownLog() bool {
	return tr.Peers.has(func(p *Peer) bool {
		isExempt := p.retained || p.skipped
		return isExempt && !p.inEpoch
	})
}

// MayReply reports whether the floor permits a reply that depends on the entries up to k. atStable
// reports whether the call uses the level Stable.
func (tr *Tracker) MayReply(k orderstate.OrderNum, atStable bool, f Floor) bool {
	// At Stable the client waits for acknowledgements from all required replicas. That suffices
	// unless the epoch started with too few members, or the floor has risen.
	if atStable && 1+tr.countInSync() < f.Size() {
		return false
	}

	// A retained member can be elected if the primary crashes, so it must have the entry too.
	return !tr.hasRetained() || tr.order.Stable() >= k
}

// MayRunEffect reports whether the step of entry k may run a side effect. Every later primary
// must have the entry, and MinInSync replicas must have it unless that would deadlock.
// isDurable reports whether the primary's journal has it. The deadlock arises if a joiner's
// snapshot waits for the handler, which waits for a failed member. That member is then revoked: it
// can no longer be elected, so it need not have the entry.
func (tr *Tracker) MayRunEffect(k orderstate.OrderNum, isDurable bool, in Input) bool {
	if tr.isSnapshotOverdue(in) {
		return tr.isStableWithout((*Peer).IsRevoked, k, isDurable)
	}
	return tr.Committed(in.Floor) >= k && 1+tr.Peers.count((*Peer).IsMember) >= in.Floor.MinInSync
}

// isSnapshotOverdue reports whether a joiner that the floor needs has waited too long for the
// primary's handlers to return. snapshotAt is when the joiner requested the snapshot that those
// handlers block, or 0.
func (tr *Tracker) isSnapshotOverdue(in Input) bool {
	isOverdue := func(p *Peer) bool {
		awaitsSnapshot := p.stage == Empty && p.stream.snapshotAt != 0
		return awaitsSnapshot && in.Now-p.stream.snapshotAt > blockedSnapshotTimeout
	}

	// An overdue snapshot revokes the retained members. If a stopping primary did that, and exited
	// before the joiner is in-sync, no replica could be elected.
	return in.SnapshotNeedsHandlers && !in.Floor.Stopping && tr.IsBelow(in.Floor) && tr.Peers.has(isOverdue)
}
