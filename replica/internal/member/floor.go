package member

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// MinInSync is a lower bound (the floor) on the in-sync set. A failed member is evicted only while
// enough responsive replicas remain. Otherwise it is retained: it stays in-sync and must still
// acknowledge entries. Nothing that it is missing becomes stable, so it stays electable, like an
// eligible leader replica in Kafka's KIP-966. Retention ends when the member resumes, or when
// joiners have replaced it. test/modelcheck/floor is a model of these rules.

// blockedSnapshotTimeout is how long a joiner's snapshot waits for a handler whose side effect is
// blocked because fewer than MinInSync replicas are available.
const blockedSnapshotTimeout = 2 * time.Second

var errBlocksJoiner = errors.New("replica: a side effect waits for this member and blocks a joiner's snapshot")

// floor returns the minimum size of the in-sync set, including this replica. It is at least two
// while the primary is stopping, because another replica must keep the state.
func (m *Member) floor() int {
	if m.stopping {
		return max(m.MinInSync, 2)
	}
	return m.MinInSync
}

func (m *Member) markStopping() {
	m.stopping = true
	m.notify(changes{state: true})
}

// AwaitHigherFloor waits until a graceful stop has raised the floor above the one that the latest
// CheckMembers applied, or until ctx ends. Its evictions must then be reconsidered.
func (tr *Tracker) AwaitHigherFloor(ctx context.Context) {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	_ = tr.m.await(ctx, func() bool { return tr.m.floor() > tr.appliedFloor })
}

func (p *peer) isRetained() bool  { return p.retained }
func (p *peer) isAvailable() bool { return p.stage == stageInSync && !p.retained }

// available returns the number of in-sync replicas that are not retained, including the primary.
func (tr *Tracker) available() int { return 1 + tr.peers.count((*peer).isAvailable) }

func (tr *Tracker) belowFloor() bool { return tr.m.floor() > 1 && tr.available() < tr.m.floor() }

func (tr *Tracker) hasRetained() bool {
	return tr.m.floor() > 1 && tr.peers.contains((*peer).isRetained)
}

// floorAllows reports whether MinInSync permits a reply that depends on the entries up to k.
func (tr *Tracker) floorAllows(k orderstate.OrderNum, stable bool) bool {
	if tr.m.floor() == 1 {
		return true
	}
	// At Stable the client waits for acknowledgements from all required replicas. That suffices
	// unless the epoch started with too few members, or the minimum has risen.
	if stable && 1+tr.peers.count(func(p *peer) bool { return p.stage == stageInSync }) < tr.m.floor() {
		return false
	}
	return !tr.hasRetained() || tr.pr.state.Stable() >= k
}

// floorError returns the error for new calls, or nil if MinInSync replicas are available.
func (tr *Tracker) floorError() error {
	if !tr.belowFloor() || tr.available() >= tr.m.MinInSync {
		return nil
	}
	err := errMinInSync(tr.available(), tr.m.MinInSync)
	if tr.peers.contains(func(p *peer) bool { return p.retained && !p.inEpoch }) {
		return err // not a definite "not executed": the failed member's log may hold an earlier attempt of the call
	}
	return err.GRPCStatus().Err()
}

// awaitFloor returns nil once the group may order a request. It refuses a new call below MinInSync.
// A message of an open stream waits instead, and so does a call to a stopping primary.
func (r *Request) awaitFloor(ctx context.Context, pr *Primary) error {
	if !pr.Tracker.belowFloor() {
		return nil
	}
	if err := pr.Tracker.floorError(); err != nil && !r.MidStream {
		return err
	}
	if pr.m.await(ctx, func() bool { return pr.isOver() || !pr.Tracker.belowFloor() }) != nil || pr.isOver() {
		return WaitError(ctx)
	}
	return nil
}

// checkRead rejects a read-only call whose reply would block until MinInSync replicas are back.
func (r *Request) checkRead(pr *Primary) error {
	err, last := pr.Tracker.floorError(), pr.state.Last()
	if err == nil || pr.Tracker.floorAllows(last, r.stable) && pr.state.CanReply(r.Session, last) {
		return nil
	}
	return err
}

// checkOpen rejects a new session while too few replicas are available to commit its first entry.
func (tr *Tracker) checkOpen() error {
	if tr.hasRetained() && tr.available() < tr.m.MinInSync {
		return errMinInSync(tr.available(), tr.m.MinInSync)
	}
	return nil
}

// isEstablished reports whether the opening of session s may have been confirmed to its client: its
// entry is stable, or is from an earlier epoch, where a failed member can keep it unstable.
func (pr *Primary) isEstablished(s orderstate.Session) bool {
	return orderstate.OrderNum(s) <= max(pr.state.Stable(), pr.state.First()-1)
}

// applyFloor returns the failed members that are to be removed from the in-sync set, and retains
// the others.
func (tr *Tracker) applyFloor(failed []FailedMember, now time.Duration) (evict []FailedMember) {
	// Only a backup with a recent message justifies the eviction of another. Backups that stall
	// together are thus retained together.
	responsive, responsiveInterval := 1, tr.m.Timeouts().Failure()/2
	for _, p := range tr.peers {
		if p.stage != stageInSync || p.stream == nil || now-p.stream.lastRecv > responsiveInterval ||
			slices.ContainsFunc(failed, func(f FailedMember) bool { return f.Member == p.member }) {
			continue
		}
		if p.retained && !p.revoked && p.inEpoch && tr.hasAcknowledged(p, tr.pr.state.First()-1) {
			p.retained = false
			tr.m.Log.Info("retained member resumed acknowledging entries after its failure",
				"member", p.member.String())
			tr.m.notify(changes{state: true})
		}
		if !p.retained && !p.evictionUnknown {
			responsive++
		}
	}
	if tr.appliedFloor = tr.m.floor(); responsive >= tr.appliedFloor {
		return failed
	}
	blocked := tr.waitingEffects > 0 && tr.snapshotOverdue()
	for _, f := range failed {
		p := tr.peers[replicaID(f.Member)]
		if !p.retained {
			tr.retain(p, f.Cause)
		}
		if p.stream != nil && !errors.Is(f.Cause, errHeartbeatTimeout) && !tr.m.stopping {
			p.stream.out.cancel(errEvicted) // it is stuck, and recovers only by rejoining
		}
		if blocked && !p.revoked && !tr.hasAcknowledged(p, tr.pr.state.Last()) {
			evict = append(evict, FailedMember{p.member, errBlocksJoiner})
		}
	}
	if blocked {
		tr.m.notify(changes{acked: true}) // nothing else signals that the timeout has expired
	}
	return evict
}

// retain keeps a failed member in-sync for MinInSync. A new primary may start serving without it.
func (tr *Tracker) retain(p *peer, cause error) {
	p.retained = true
	tr.m.Log.Warn("failed member retained; calls stop until it resumes or another replica joins",
		"member", p.member.String(), "min_in_sync", tr.m.floor(), "err", cause)
	tr.m.notify(changes{Changes: tr.pr.state.Exempt(p.id), state: true})
}

// revoke records that a failed member kept for MinInSync was removed from etcd's in-sync set. Its
// acknowledgements stay required, so that replies remain blocked until a joiner replaces it.
func (tr *Tracker) revoke(p *peer) {
	p.revoked, p.evictionUnknown = true, false
	if p.stream != nil {
		p.stream.out.cancel(errEvicted)
	}
	tr.m.Log.Warn("retained member is no longer eligible for election as primary",
		"member", p.member.String(), "err", errBlocksJoiner)
}

// removeFormer removes the earlier incarnations of a joiner, which it has replaced in etcd.
func (tr *Tracker) removeFormer(joiner *peer) {
	for _, p := range tr.peers {
		if p != joiner && p.stage == stageInSync && p.member.Name == joiner.member.Name {
			tr.remove(p)
		}
	}
}

func (tr *Tracker) hasAcknowledged(p *peer, k orderstate.OrderNum) bool {
	held, _ := tr.pr.state.Acknowledged(p.id)
	return held >= k
}

// stableWithout reports whether entry k would be stable without the members that match.
func (tr *Tracker) stableWithout(match func(*peer) bool, k orderstate.OrderNum) bool {
	return tr.pr.state.Stable() >= k || tr.m.Journal.IsDurable(k) &&
		!tr.peers.contains(func(p *peer) bool { return p.stage.isRequired() && !match(p) && !tr.hasAcknowledged(p, k) })
}

// mayAdmit reports whether a joiner that has the entries up to k may be added to the in-sync set.
// To avoid deadlock it ignores failed members kept for MinInSync, and does not require the primary
// to be serving while a side effect is waiting for more replicas.
func (tr *Tracker) mayAdmit(k orderstate.OrderNum) bool {
	return tr.stableWithout((*peer).isRetained, k) && (tr.pr.serving || tr.waitingEffects > 0 && tr.belowFloor())
}

// mayRunEffect reports whether the step of entry k may run a side effect. Every eligible replica
// must have the entry, and MinInSync replicas must have it unless that would deadlock.
func (tr *Tracker) mayRunEffect(k orderstate.OrderNum) bool {
	if tr.snapshotOverdue() {
		return tr.stableWithout(func(p *peer) bool { return p.revoked }, k)
	}
	return tr.pr.state.Stable() >= k && 1+tr.peers.members() >= tr.m.MinInSync
}

// snapshotOverdue reports whether a joiner needed for MinInSync has waited too long for a snapshot.
// Without tables a snapshot needs the handler to return, so the handler must not wait for it.
// With tables that applies only to a snapshot that needs a barrier, which locks every key.
func (tr *Tracker) snapshotOverdue() bool {
	needsHandlers := !tr.m.Executor.HasTables() || tr.m.blockedSnapshots > 0
	return needsHandlers && !tr.m.stopping && tr.belowFloor() && tr.peers.count(func(p *peer) bool {
		bs := p.stream
		return p.stage == stageEmpty && bs != nil && bs.snapshotAt != 0 &&
			tr.m.Clock()-bs.snapshotAt > blockedSnapshotTimeout
	}) > 0
}

// recordSnapshotRequest records when a joiner requested the primary's snapshot. It takes mu.
func (m *Member) recordSnapshotRequest(req *pb.FetchCheckpointRequest) {
	m.mu.Lock()
	defer m.mu.Unlock()
	joiner := election.Member{Name: req.GetReplica(), Incarnation: req.GetIncarnation()}
	if p := m.role.peerSet()[replicaID(joiner)]; p != nil && p.stream != nil {
		p.stream.snapshotAt = m.Clock()
	}
}

// Retain lets the takeover continue without an answer from a peer, if too few others have answered
// to evict it. It reports whether the peer is retained, also after the takeover has finished.
func (t *Takeover) Retain(other election.Member) bool {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	p := t.peers[replicaID(other)]
	switch {
	case p == nil || t.m.role.epoch() != t.election.Epoch:
		return false
	case t.isOver():
		return t.m.floor() > 1 && !p.inEpoch
	case p.retained:
		return true
	}
	waiting, _ := t.state.Waiting()
	answered := t.peers.count(func(p *peer) bool { return !p.retained && !slices.Contains(waiting, p.id) })
	if 1+answered >= t.m.floor() {
		return false
	}
	p.retained = true
	t.state.FinishPeer(p.id)
	t.m.notify(changes{state: true})
	return true
}
