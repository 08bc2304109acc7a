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

// MinInSync is a floor. A failed member is evicted only while enough responsive replicas remain.
// Otherwise it is retained: it stays in the in-sync set and in the required set. Nothing that it is
// missing becomes stable, so it stays eligible for election, like an eligible leader replica in
// Kafka's KIP-966. Retention ends when the member resumes, or when joiners have replaced it.
// test/modelcheck/floor is a model of these rules.

const (
	// responsiveInterval is how recent a backup's last message must be for it to justify the
	// eviction of another. Backups that stall together are thus retained together.
	responsiveInterval = Silence / 2
	// blockedSnapshotTimeout is how long a joiner's snapshot waits for a handler whose side effect
	// waits for the floor.
	blockedSnapshotTimeout = 4 * Silence
)

var errBlocksJoiner = errors.New("replica: a side effect waits for it, and blocks the snapshot for a joiner")

// floor returns the minimum number of replicas, including this one. A stopping primary needs
// another replica to keep the state.
func (m *Member) floor() int {
	if m.stopping {
		return max(m.MinInSync, 2)
	}
	return m.MinInSync
}

func (p *peer) isRetained() bool  { return p.retained }
func (p *peer) isAvailable() bool { return p.stage == inSync && !p.retained }

// available returns the number of in-sync replicas that are not retained, including the primary.
func (rs *Roster) available() int { return 1 + rs.peers.count((*peer).isAvailable) }

func (rs *Roster) belowFloor() bool { return rs.m.floor() > 1 && rs.available() < rs.m.floor() }

func (rs *Roster) hasRetained() bool {
	return rs.m.floor() > 1 && rs.peers.contains((*peer).isRetained)
}

// floorAllows reports whether a reply that depends on the entries up to k may be sent.
func (rs *Roster) floorAllows(k orderstate.OrderNum, stable bool) bool {
	if rs.m.floor() == 1 {
		return true
	}
	// The client waits for the whole required set, which suffices unless the epoch started with
	// too few members, or the floor has risen.
	if stable && 1+rs.peers.count(func(p *peer) bool { return p.stage == inSync }) < rs.m.floor() {
		return false
	}
	return !rs.hasRetained() || rs.l.primary.Stable() >= k
}

// floorError returns the error for new calls, or nil if MinInSync replicas are available.
func (rs *Roster) floorError() error {
	if !rs.belowFloor() || rs.available() >= rs.m.MinInSync {
		return nil
	}
	err := errMinInSync(rs.available(), rs.m.MinInSync)
	if rs.peers.contains(func(p *peer) bool { return p.retained && !p.inEpoch }) {
		return err // that member may have an earlier attempt of the call in its log
	}
	return err.GRPCStatus().Err()
}

// awaitFloor returns nil once the group may order a request. It refuses a new call below MinInSync.
// A message of an open stream waits instead, and so does a call to a stopping primary.
func (r *Request) awaitFloor(ctx context.Context, l *Leading) error {
	if !l.Roster.belowFloor() {
		return nil
	}
	if err := l.Roster.floorError(); err != nil && !r.GoesOn {
		return err
	}
	if l.m.await(ctx, func() bool { return l.over() || !l.Roster.belowFloor() }) != nil || l.over() {
		return GaveUp(ctx)
	}
	return nil
}

// checkRead refuses a read-only call whose reply would have to wait for the floor.
func (r *Request) checkRead(l *Leading) error {
	err, last := l.Roster.floorError(), l.primary.Last()
	if err == nil || l.Roster.floorAllows(last, r.stable) && l.primary.MayLeave(r.Session, last) {
		return nil
	}
	return err
}

// checkOpen refuses a new session while its opening cannot become stable.
func (rs *Roster) checkOpen() error {
	if rs.hasRetained() && rs.available() < rs.m.MinInSync {
		return errMinInSync(rs.available(), rs.m.MinInSync)
	}
	return nil
}

// isEstablished reports whether a client may have received the number of a session. A retained
// member can hold the stable point below sessions that earlier epochs have established.
func (l *Leading) isEstablished(s orderstate.Session) bool {
	return orderstate.OrderNum(s) <= max(l.primary.Stable(), l.primary.First()-1)
}

// applyFloor returns the failed members that are to be removed from the in-sync set, and retains
// the others.
func (rs *Roster) applyFloor(failed []Leaving, now time.Duration) (evict []Leaving) {
	responsive := 1
	for _, p := range rs.peers {
		if p.stage != inSync || p.stream == nil || now-p.stream.heard > responsiveInterval ||
			slices.ContainsFunc(failed, func(f Leaving) bool { return f.Member == p.member }) {
			continue
		}
		if p.retained && !p.revoked && p.inEpoch && rs.holds(p, rs.l.primary.First()-1) {
			p.retained = false
			rs.m.Log.Info("retained member resumed", "member", p.member.String())
			rs.m.after(moved{rare: true})
		}
		if !p.retained && !p.doubted {
			responsive++
		}
	}
	if responsive >= rs.m.floor() {
		return failed
	}
	blocked := rs.effectWaiting && rs.snapshotOverdue()
	for _, f := range failed {
		p := rs.peers[replicaID(f.Member)]
		if !p.retained {
			rs.retain(p, f.Because)
		}
		if p.stream != nil && !errors.Is(f.Because, errSilent) && !rs.m.stopping {
			p.stream.out.cut(errNotFollower) // it is stuck, and recovers only by rejoining
		}
		if blocked && !p.revoked && !rs.holds(p, rs.l.primary.Last()) {
			evict = append(evict, Leaving{p.member, errBlocksJoiner})
		}
	}
	if blocked {
		rs.m.after(moved{member: true}) // nothing else signals that the timeout has expired
	}
	return evict
}

// retain keeps a failed member eligible. The primary does not wait for it to start serving.
func (rs *Roster) retain(p *peer, cause error) {
	p.retained = true
	rs.m.Log.Warn("failed member retained; calls stop until it resumes or another replica joins",
		"member", p.member.String(), "min_in_sync", rs.m.floor(), "err", cause)
	rs.m.after(moved{Moved: rs.l.primary.Exempt(p.id), rare: true})
}

// revoke records that a retained member was removed from etcd before it had a replacement. It stays
// in the required set, so that replies keep waiting.
func (rs *Roster) revoke(p *peer) {
	p.revoked, p.doubted = true, false
	if p.stream != nil {
		p.stream.out.cut(errNotFollower)
	}
	rs.m.Log.Warn("retained member is no longer eligible", "member", p.member.String(), "err", errBlocksJoiner)
}

// removeFormer removes the earlier incarnations of a joiner, which it has replaced in etcd.
func (rs *Roster) removeFormer(joiner *peer) {
	for _, p := range rs.peers {
		if p != joiner && p.stage == inSync && p.member.Name == joiner.member.Name {
			rs.remove(p)
		}
	}
}

func (rs *Roster) holds(p *peer, k orderstate.OrderNum) bool {
	held, _ := rs.l.primary.Acknowledged(p.id)
	return held >= k
}

// stableWithout reports whether entry k would be stable without the members that match.
func (rs *Roster) stableWithout(match func(*peer) bool, k orderstate.OrderNum) bool {
	return rs.l.primary.Stable() >= k || rs.m.keeper.has(k) &&
		rs.peers.count(func(p *peer) bool { return p.stage.isRequired() && !match(p) && !rs.holds(p, k) }) == 0
}

// mayAdmit reports whether a joiner that has the entries up to k may be added to the in-sync set.
// It must wait neither for a retained member nor for a side effect that delays the start of
// serving, because both may be waiting for the joiner.
func (rs *Roster) mayAdmit(k orderstate.OrderNum) bool {
	return rs.stableWithout((*peer).isRetained, k) && (rs.l.gate || rs.effectWaiting && rs.belowFloor())
}

// mayRunEffect reports whether the current handler may run a side effect. Every eligible replica
// must have its request, and MinInSync replicas must have it unless that would deadlock.
func (rs *Roster) mayRunEffect() bool {
	last := rs.l.primary.Last()
	if rs.snapshotOverdue() {
		return rs.stableWithout(func(p *peer) bool { return p.revoked }, last)
	}
	return rs.l.primary.Stable() == last && 1+rs.peers.members() >= rs.m.MinInSync
}

// snapshotOverdue reports whether a joiner that the floor needs has waited too long for a snapshot.
// A snapshot needs the current handler to return, so the handler must not wait for the joiner.
func (rs *Roster) snapshotOverdue() bool {
	return !rs.m.stopping && rs.belowFloor() && rs.peers.count(func(p *peer) bool {
		f := p.stream
		return p.stage == empty && f != nil && f.snapshotAt != 0 && rs.m.Clock()-f.snapshotAt > blockedSnapshotTimeout
	}) > 0
}

// recordSnapshotRequest records when a joiner requested the primary's snapshot. It takes mu.
func (m *Member) recordSnapshotRequest(req *pb.SnapshotRequest) {
	m.mu.Lock()
	defer m.mu.Unlock()
	joiner := election.Member{Name: req.GetReplica(), Incarnation: req.GetIncarnation()}
	if p := m.role.others()[replicaID(joiner)]; p != nil && p.stream != nil {
		p.stream.snapshotAt = m.Clock()
	}
}

// Retain lets the takeover continue without an answer from a peer, if too few others have answered
// to evict it. It reports whether the peer is retained, also after the takeover has finished.
func (t *TakingOver) Retain(other election.Member) bool {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	p := t.peers[replicaID(other)]
	switch {
	case p == nil || t.m.role.epoch() != t.election.Epoch:
		return false
	case t.over():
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
	t.state.PeerAnswered(p.id)
	t.m.after(moved{rare: true})
	return true
}
