package modelcheck

import (
	"fmt"
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
)

// checkReplica is what holds of one replica, whatever the others are. It is asked once of each that
// is reached.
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
				return fmt.Errorf("I4: %s is executed as %d and as %d",
					formatID(orderstate.MessageID{Session: t.session, SeqNum: t.seqNum}), k+1, i+1)
			}
		}
	}
	if h, k := r.history(), orderNum(len(r.executed)); k > h.Last() || k < h.CompactedTo() {
		return fmt.Errorf("I2: %d are executed, and the order is held from %d to %d", k, h.CompactedTo(), h.Last())
	}
	return nil
}

func checkSource(s *source) error {
	if s.status != up || mutated {
		return nil
	}
	return s.state.Valid()
}

// check is what holds of every state.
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
		for _, c := range s.calls { // I5, when nothing was said
			if k := c.orderNum; c.done && k > 0 && !p.repliedAt(c.message.MessageID, k) {
				w.fail("I5: C%d has accepted %s as %d in epoch %d; in epoch %d it isn't there, and nobody has said so",
					j+1, formatID(c.message.MessageID), k, c.epoch, p.primary.Epoch())
			}
		}
		w.checkOutputsPreserved(w.record.primary, j)
	}
}

func (t turn) is(id orderstate.MessageID) bool {
	return t.kind == orderstate.Request && t.session == id.Session && t.seqNum == id.SeqNum
}

// agrees is I1.
func (w *world) checkAgreement(i int8, r *replica) {
	for n := range i {
		other := w.replicas[n]
		if other.status != up || !w.inSync(n) {
			continue
		}
		for k := range min(len(r.executed), len(other.executed)) {
			if r.executed[k] != other.executed[k] {
				w.fail("I1: as %d, S%d executes %v and S%d %v", k+1, n+1, other.executed[k], i+1, r.executed[k])
			}
		}
		if w.scope.Chat && len(r.executed) == len(other.executed) {
			w.checkOutputsAgree(n, i)
		}
	}
}

// holdsStable is R3: what anyone knows to be stable is held.
func (w *world) checkHoldsStable(i int8, r *replica) {
	last := r.history().Last()
	for n := range int8(w.scope.Replicas) {
		if p := w.replicas[n]; p.status == up && p.primary != nil && last < p.primary.Stable() {
			w.fail("R3: S%d takes %d for stable, and S%d, which is in-sync, holds %d", n+1, p.primary.Stable(), i+1,
				last)
		}
	}
	for j := range int8(w.scope.Sources) {
		if s := w.sources[j]; s.status == up && last < s.state.Stable() {
			w.fail("R3: C%d takes %d for stable, and S%d, which is in-sync, holds %d", j+1, s.state.Stable(), i+1, last)
		}
	}
}

// externalised is I3, R1b, and I6, where a reply is handed over.
func (w *world) checkAccepted(j int8, reply orderstate.Reply) {
	s := w.sources[j]
	if reply.Epoch != s.state.Epoch() {
		w.fail("I6: C%d accepts a reply of epoch %d in %d", j+1, reply.Epoch, s.state.Epoch())
	}
	for k := s.state.Stable() + 1; k <= reply.OrderNum; k++ {
		if !slices.ContainsFunc(s.state.PendingRemoteOrder(), func(a orderstate.Announcement) bool {
			return a.Epoch == reply.Epoch && a.First <= k && k <= a.Last()
		}) {
			w.fail("I3: C%d accepts %d without the announcement of %d", j+1, reply.OrderNum, k)
		}
	}
	for i := range int8(w.scope.Replicas) {
		if r := w.replicas[i]; w.stableIn(reply.Epoch) && !w.record.restored && r.status == up && w.inSync(i) &&
			r.history().Last() < reply.OrderNum {
			w.fail("R1b: C%d accepts %d, S%d is in-sync and holds %d", j+1, reply.OrderNum, i+1, r.history().Last())
		}
	}
}

// keptAll is I5 where N is fixed: below Stable what a source has accepted is lost only if a message
// died with all its holders, or the source was given up; at Stable, never. held is the history of
// replica i just before it completed the takeover.
func (w *world) checkNoLoss(i int8, held *orderstate.History) {
	if w.record.restored {
		return // what is lost is told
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

// gone: what a source has accepted as k isn't in the epoch that a replica begins.
func (w *world) checkLossAllowed(i, j int8, held *orderstate.History, accepted string, in epoch, k orderNum) {
	p := w.replicas[i].primary
	if w.stableIn(w.record.epoch) || w.isGroupClient(j) {
		w.fail("I5: C%d has accepted %s as %d, and epoch %d starts at %d", j+1, accepted, k, p.Epoch(), p.First())
	} else if by := w.survivor(w.sources[j], held, in, p.First()); by != "" {
		w.fail("I5: C%d has accepted %s as %d in epoch %d; epoch %d starts at %d, though %s", j+1, accepted, k, in,
			p.Epoch(), p.First(), by)
	}
}

// survives says who holds the message that a source knows to be ordered as k in an epoch; "" if
// that died.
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
				return fmt.Sprintf("S%d has %s on its disk (D6)", n+1, formatID(id))
			}
		}
		if owner := sourceOf(id.Session); id.SeqNum > 0 && w.alive(node(owner)) && !w.isReplaced(owner) &&
			w.record.skipped&(1<<owner) == 0 {
			return fmt.Sprintf("C%d lives, which sent %s", owner+1, formatID(id))
		}
		return ""
	}
	return "nobody would tell that source's announcements"
}

// lost: a source is told that a reply which it has accepted isn't in the order any more (I5).
func (w *world) reportLoss(j int8, err error) {
	spared := w.record.skipped == 0 && w.scope.Faults.ClientCrashes == 0 && !w.isReplaced(1)
	if !w.record.restored && (w.stableIn(w.record.epoch) || spared || w.isGroupClient(j)) {
		w.fail("I5: C%d is told: %w, and no source was lost", j+1, err)
	}
	w.logf("C%d is told: %v", j+1, err)
	w.s(j).lossReported = true
	w.end(node(j), gone)
}

// unrest says what is still to come; "" if all is done that can be.
func (w *world) pendingWork() string {
	p := w.replicas[w.record.primary]
	switch {
	case w.record.restored:
		return "" // who refuses what isn't the group's waits for its store
	case w.scope.Disks && w.scope.Faults.LostDisks == 0 && w.allJoin():
		return "all wait for a primary, and nobody may lead"
	case p.status != up, w.isRecovering(w.record.primary):
		return "" // there is no further epoch in this scope, or nobody to lead it
	case p.backup != nil:
		return fmt.Sprintf("S%d doesn't see that it is primary", w.record.primary+1)
	case p.primary == nil && w.waitsForRecovery(w.record.primary):
		return "" // those that have died must come back
	case p.primary == nil:
		peers, sessions := p.takeover.Waiting()
		return fmt.Sprintf("S%d waits for %v %v", w.record.primary+1, peers, sessions)
	case w.awaitsEffect(p):
		return fmt.Sprintf("S%d's turn waits for what is outside", w.record.primary+1)
	case !p.serving:
		return fmt.Sprintf("S%d's gate stays closed", w.record.primary+1)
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
			return fmt.Sprintf("C%d waits for what %d has put out", j+1, turns[len(w.sources[j].chat.accepted)])
		}
	}
	for j := range int8(w.scope.Sources) {
		if w.alive(node(j)) && w.sources[j].read.asked {
			return fmt.Sprintf("C%d waits for what it reads", j+1)
		}
	}
	for i := range int8(w.scope.Replicas) {
		if r := w.replicas[i]; w.inSync(i) && (r.status != up || r.history().Last() != p.primary.Last()) {
			return fmt.Sprintf("S%d is in-sync, and is left behind", i+1)
		}
	}
	if w.other != nil {
		return calledNames.Replace(w.other.pendingWork())
	}
	return ""
}
