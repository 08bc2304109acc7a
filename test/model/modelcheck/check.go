package modelcheck

import (
	"fmt"
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
)

// checkReplica checks the local invariants of a replica, once per distinct replica state.
func checkReplica(r *replica) error {
	if r.status != up {
		return nil
	}
	var err error
	switch {
	case r.primary != nil:
		err = r.primary.Valid()
	case r.takeover != nil:
		err = r.takeover.Valid()
	default:
		err = r.backup.Valid()
	}
	if err != nil && !mutated {
		return err
	}
	for i, t := range r.executed {
		for k, other := range r.executed[:i] {
			if t.session == other.session && t.seqNum == other.seqNum && t.kind == other.kind && !t.kind.IsControl() {
				return fmt.Errorf("duplicate: %s is executed as %d and as %d",
					formatID(orderstate.MessageID{Session: t.session, SeqNum: t.seqNum}), k+1, i+1)
			}
		}
	}
	if h, k := r.history(), orderNum(len(r.executed)); k > h.Last() || k < h.CompactedTo() {
		return fmt.Errorf("gap: executed up to %d, outside the log from %d to %d", k, h.CompactedTo(), h.Last())
	}
	return nil
}

func checkSource(s *source) error {
	if s.status != up || mutated {
		return nil
	}
	return s.state.Valid()
}

// check verifies the global invariants.
func (w *world) check() {
	for i := range int8(w.scope.Replicas) {
		if r := w.replicas[i]; r.status == up && w.inSync(i) && !w.record.restored {
			w.checkAgreement(i, r)
			w.checkHoldsStable(i, r)
			if w.scope.Chat {
				w.checkInputOrder(i)
			}
		}
	}
	p := w.replicas[w.record.primary]
	if p.status != up || p.primary == nil {
		return
	}
	w.checkEffects(p)
	w.checkNestedCalls(p)
	for j := range int8(w.scope.Sources) {
		s := w.sources[j]
		if s.status != up || !s.ready || s.state.Epoch() != p.primary.Epoch() {
			continue
		}
		for _, c := range s.calls { // without a LostError, every accepted reply must survive
			if k := c.orderNum; c.done && k > 0 && !p.repliedAt(c.message.MessageID, k) {
				w.fail("silent loss: C%d accepted %s at entry %d in epoch %d, but epoch %d dropped it",
					j+1, formatID(c.message.MessageID), k, c.epoch, p.primary.Epoch())
			}
		}
		w.checkOutputsPreserved(w.record.primary, j)
	}
}

func (t turn) is(id orderstate.MessageID) bool {
	return t.kind == orderstate.Request && t.session == id.Session && t.seqNum == id.SeqNum
}

// checkAgreement checks that r executed the same turns as the in-sync replicas before index i.
func (w *world) checkAgreement(i int8, r *replica) {
	for n := range i {
		other := w.replicas[n]
		if other.status != up || !w.inSync(n) {
			continue
		}
		for k := range min(len(r.executed), len(other.executed)) {
			if r.executed[k] != other.executed[k] {
				w.fail("disagreement: entry %d: S%d executed %v, S%d %v", k+1, n+1, other.executed[k], i+1,
					r.executed[k])
			}
		}
		if w.scope.Chat && len(r.executed) == len(other.executed) {
			w.checkOutputsAgree(n, i)
		}
	}
}

// checkHoldsStable checks that in-sync replica r holds every entry considered stable anywhere.
func (w *world) checkHoldsStable(i int8, r *replica) {
	last := r.history().Last()
	for n := range int8(w.scope.Replicas) {
		if p := w.replicas[n]; p.status == up && p.primary != nil && last < p.primary.Stable() {
			w.fail("S%d has stable point %d, but in-sync S%d holds only %d", n+1, p.primary.Stable(), i+1,
				last)
		}
	}
	for j := range int8(w.scope.Sources) {
		if s := w.sources[j]; s.status == up && last < s.state.Stable() {
			w.fail("C%d has stable point %d, but in-sync S%d holds only %d", j+1, s.state.Stable(), i+1, last)
		}
	}
}

// checkAccepted checks a reply that client j has accepted. It must be from the client's epoch, and
// the client must have all unstable order entries up to it. At level Stable, every live in-sync
// replica must have those entries too, except one with quorum commit.
func (w *world) checkAccepted(j int8, reply orderstate.Reply) {
	s := w.sources[j]
	if reply.Epoch != s.state.Epoch() {
		w.fail("not fenced: C%d accepts a reply of epoch %d in %d", j+1, reply.Epoch, s.state.Epoch())
	}
	for k := s.state.Stable() + 1; k <= reply.OrderNum; k++ {
		if !slices.ContainsFunc(s.state.PendingRemoteOrder(), func(a orderstate.Announcement) bool {
			return a.Epoch == reply.Epoch && a.First <= k && k <= a.Last()
		}) {
			w.fail("missing order: C%d accepts %d without the announcement of %d", j+1, reply.OrderNum, k)
		}
	}
	oneMayLag := w.membersMayLag(reply.Epoch)
	for i := range int8(w.scope.Replicas) {
		if r := w.replicas[i]; w.stableIn(reply.Epoch) && !w.record.restored && r.status == up && w.inSync(i) &&
			r.history().Last() < reply.OrderNum {
			if oneMayLag {
				oneMayLag = false
				continue
			}
			w.fail("C%d accepted entry %d, but in-sync S%d holds only %d", j+1, reply.OrderNum, i+1, r.history().Last())
		}
	}
}

// checkNoLoss checks that the takeover by replica i kept the calls whose replies clients accepted.
// At level Stable none may be lost. At lower levels a call may be lost only if every process with a
// needed request crashed, or the takeover timed out the client. held is the replica's history just
// before the takeover completed.
func (w *world) checkNoLoss(i int8, held *orderstate.History) {
	if w.record.restored {
		return // after an etcd rollback, losses need only be reported
	}
	p := w.replicas[i].primary
	n := p.First() - 1
	for j := range int8(w.scope.Sources) {
		s := w.sources[j]
		if s.status != up || w.record.skipped&(1<<j) != 0 {
			continue
		}
		for m, c := range s.calls {
			if k := c.orderNum; c.done && k > 0 && !c.lost &&
				(k > n || !w.replicas[i].repliedAt(c.message.MessageID, k)) {
				w.checkLossAllowed(i, j, held, formatID(c.message.MessageID), c.epoch, c.orderNum)
				w.s(j).calls[m].lost = true
			}
		}
		for _, o := range s.chat.accepted {
			if k := o.reply.OrderNum; k > n || k > 0 && w.replicas[i].executed[k-1] != o.turn {
				w.checkLossAllowed(i, j, held, "an output", o.reply.Epoch, k)
			}
		}
	}
}

// checkLossAllowed reports a violation if the loss of accepted entry k was avoidable.
func (w *world) checkLossAllowed(i, j int8, held *orderstate.History, accepted string, in epoch, k orderNum) {
	p := w.replicas[i].primary
	if w.stableIn(w.record.epoch) || w.isGroupClient(j) || w.isForwarding(j) {
		w.fail("C%d accepted %s at entry %d, but epoch %d starts at %d", j+1, accepted, k, p.Epoch(), p.First())
	} else if by := w.survivor(w.sources[j], held, in, p.First()); by != "" {
		w.fail("C%d accepted %s at entry %d in epoch %d; epoch %d starts at %d, although %s", j+1, accepted, k, in,
			p.Epoch(), p.First(), by)
	}
}

// survivor describes a surviving copy from which a takeover could have recovered entry k of epoch
// e. It returns "" if all copies of the entry's request were lost.
func (w *world) survivor(s *source, held *orderstate.History, e epoch, k orderNum) string {
	for _, r := range unsealAll(s.state.PendingRemoteOrder()) {
		if r.Epoch != e || k < r.First || k > r.Last() {
			continue
		}
		id := r.Entries[k-r.First].Message()
		if !r.Entries[k-r.First].Kind.HasMessage() {
			return "it needs no message"
		}
		if _, ok := held.Lookup(id); ok {
			return "the new primary held " + formatID(id)
		}
		for n := range int8(w.scope.Replicas) {
			if w.alive(n) && w.inSync(n) {
				if _, ok := w.replicas[n].history().Lookup(id); ok {
					return fmt.Sprintf("S%d holds %s", n+1, formatID(id))
				}
			}
		}
		for n := range int8(w.scope.Replicas) {
			if d := w.replicas[n].disk.durable; w.record.awaited&(1<<n) != 0 && !w.alive(n) && d.has(id) {
				return fmt.Sprintf("S%d has %s on its disk", n+1, formatID(id))
			}
		}
		if w.isForwarding(sourceOf(id.Session)) {
			return "the reply should have waited for the forwarded request " + formatID(id)
		}
		if owner := sourceOf(id.Session); id.SeqNum > 0 && w.alive(node(owner)) && !w.isReplaced(owner) &&
			w.record.skipped&(1<<owner) == 0 {
			return fmt.Sprintf("C%d is alive and sent %s", owner+1, formatID(id))
		}
		return ""
	}
	return "the client should have retained the announcement"
}

// reportLoss ends the session of client j after a LostError, and checks that the loss was allowed.
func (w *world) reportLoss(j int8, err error) {
	spared := w.record.skipped == 0 && w.scope.Faults.ClientCrashes == 0 && !w.isReplaced(1)
	if !w.record.restored && (w.stableIn(w.record.epoch) || spared || w.isGroupClient(j)) {
		w.fail("C%d lost a reply that should have survived: %w", j+1, err)
	}
	w.logf("C%d fails: %v", j+1, err)
	w.s(j).lossReported = true
	w.end(node(j), gone)
}

// pendingWork describes work that must eventually finish, or returns "" if there is none.
func (w *world) pendingWork() string {
	p := w.replicas[w.record.primary]
	switch {
	case w.record.restored:
		return "" // no progress is required until etcd is repaired
	case w.scope.Disks && w.scope.Faults.LostDisks == 0 && w.allJoining():
		return "all replicas are joining, and none is eligible"
	case p.status != up, w.isRecovering(w.record.primary):
		return "" // not a deadlock: the primary is down, and the scope's limits allow no further election
	case p.backup != nil:
		return fmt.Sprintf("S%d has not accepted the handover", w.record.primary+1)
	case p.primary == nil && w.waitsForRecovery(w.record.primary):
		return "" // crashed peers must restart first
	case p.primary == nil:
		peers, sessions := p.takeover.Waiting()
		return fmt.Sprintf("takeover of S%d waits for peers %v and sessions %v", w.record.primary+1, peers, sessions)
	case w.awaitsEffect(p):
		return fmt.Sprintf("S%d waits for a side effect", w.record.primary+1)
	case !p.serving:
		return fmt.Sprintf("S%d is not serving", w.record.primary+1)
	}
	for j := range int8(w.scope.Sources) {
		for _, c := range w.sources[j].calls {
			if !c.done && w.alive(node(j)) && !(w.isGroupClient(j) && w.isReplaced(j)) {
				return fmt.Sprintf("C%d waits for the reply to %s", j+1, formatID(c.message.MessageID))
			}
		}
	}
	for j := range int8(w.scope.Sources) {
		if turns, _ := p.outputs(j); w.scope.Chat && w.alive(node(j)) && len(w.sources[j].chat.accepted) < len(turns) {
			return fmt.Sprintf("C%d waits for the output of entry %d", j+1, turns[len(w.sources[j].chat.accepted)])
		}
	}
	for j := range int8(w.scope.Sources) {
		if w.alive(node(j)) && w.sources[j].read.asked {
			return fmt.Sprintf("C%d waits for a read", j+1)
		}
	}
	for i := range int8(w.scope.Replicas) {
		if r := w.replicas[i]; w.inSync(i) && (r.status != up || r.history().Last() != p.primary.Last()) {
			return fmt.Sprintf("in-sync replica S%d has not caught up", i+1)
		}
	}
	if w.other != nil {
		return calledNames.Replace(w.other.pendingWork())
	}
	return ""
}
