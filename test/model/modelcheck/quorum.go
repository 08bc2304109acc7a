package modelcheck

import (
	"math/bits"

	"github.com/understudy-rpc/understudy/orderstate"
)

// This model checks the logs and the read rounds of the quorum commit rule, with a floor of two.
// Package replica/internal/model checks the library's decisions about the membership.

// hasQuorumCommit reports whether the setting is on in epoch e. Only a handover changes it.
func (w *world) hasQuorumCommit(e epoch) bool {
	hasSwitched := w.record.switched != 0 && e >= w.record.switched
	return w.scope.QuorumCommit != hasSwitched
}

// membersMayLag reports whether one in-sync replica may lack the accepted entries of epoch e.
func (w *world) membersMayLag(e epoch) bool {
	return w.hasQuorumCommit(e) && bits.OnesCount8(w.record.inSync) > 2
}

// skipsSlowest reports whether primary i waits for all but one of its backups. It uses the in-sync
// set of its own epoch, because it may not know that it was deposed.
func (w *world) skipsSlowest(i int8) bool {
	r := w.replicas[i]
	_, required := r.primary.Required()
	inSync := 1 + len(required)
	if !without(d12Joiner) {
		inSync -= bits.OnesCount8(r.joiners)
	}
	return w.hasQuorumCommit(r.primary.Epoch()) && inSync > 2
}

// hasQuorum reports whether entry k has reached the quorum point of primary i.
func (w *world) hasQuorum(i int8, k orderNum) bool {
	p := w.replicas[i].primary
	return w.skipsSlowest(i) && p.Stable() < k && k <= p.DurableAtAllButOne()
}

// confirmedRound returns the newest read round that primary i may rely on.
func (w *world) confirmedRound(i int8) orderstate.ReadRound {
	p := w.replicas[i].primary
	if w.skipsSlowest(i) {
		return p.RoundAtAllButOne()
	}
	return p.ConfirmedRound()
}

// setJoining records whether replica n is required by the current primary without being in-sync.
func (w *world) setJoining(n int8, isJoining bool) {
	if !w.scope.QuorumCommit && !w.scope.Switches { // no other scope needs to tell these states apart
		return
	}

	r := w.r(w.record.primary)
	r.joiners &^= 1 << n
	if isJoining {
		r.joiners |= 1 << n
	}
}

// skipPeer lets the takeover of replica i continue without its last peer once another has answered.
// That peer stays in-sync until the new primary evicts it.
func (w *world) skipPeer(i int8) {
	t := w.r(i).takeover
	peers, _ := t.Waiting()
	hasSecondLog := len(peers) < len(w.peers(i)) || without(d12SecondLog)
	if !w.membersMayLag(t.Epoch()) || !hasSecondLog {
		return
	}

	for _, peer := range peers {
		t.FinishPeer(peer)
	}
}

// mustKeep reports whether replica i may not evict replica out yet, because the remaining backup
// may lack accepted entries, and could then take over alone.
func (w *world) mustKeep(i, out int8) bool {
	if !w.membersMayLag(w.record.epoch) {
		return false
	}
	p := w.replicas[i].primary
	if p == nil {
		return true
	}

	for _, peer := range w.peers(i) {
		held, _ := p.Acknowledged(peer)
		if peer != replicaName(out) && held < max(p.DurableAtAllButOne(), p.First()-1) {
			return !without(d12Eviction)
		}
	}
	return false
}

// isFormerPrimary reports whether replica n still acts as the primary of an earlier epoch, and the
// election has kept it in-sync for its log.
func (w *world) isFormerPrimary(n int8) bool {
	r := w.replicas[n]
	isDeposed := r.primary != nil && n != w.record.primary && w.record.first == 0
	return isDeposed && w.membersMayLag(w.record.epoch)
}
