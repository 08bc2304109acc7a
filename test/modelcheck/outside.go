package modelcheck

import (
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
)

// This file has turns that learn something outside the group (N1, N2), in scopes with Outside: the
// world says something else each time it is asked.

// deed is what a turn has done outside.
type effect struct {
	k    orderNum
	turn turn
}

// goesOut says whether a turn learns something outside.
func (w *world) hasEffect(t turn) bool {
	return w.scope.Effects && t.kind == orderstate.Request && t.seqNum == 1 && !without(n1)
}

// isOut says whether a replica's last turn isn't over, since it is yet to learn something.
func (w *world) awaitsEffect(r *replica) bool {
	n := len(r.executed)
	return n > 0 && w.hasEffect(r.executed[n-1])
}

// over is up to where a replica's turns are.
func (w *world) completed(r *replica) orderNum {
	if w.awaitsEffect(r) {
		return orderNum(len(r.executed)) - 1
	}
	return orderNum(len(r.executed))
}

func (w *world) enabledEffects(i int8, as []action) []action {
	r := w.replicas[i]
	p := r.primary
	switch {
	case p == nil || !w.awaitsEffect(r):
	case r.effectResult > 0 && w.other != nil:
		as = w.enabledCall(i, as)
	case r.effectResult > 0:
		as = append(as, action{do: finishEffect, x: i, optional: w.record.primary != i})
	case w.other != nil && !w.other.sources[i+1].ready:
	case !r.serving && without(r124Turns):
	case r.handover.stage != proposed && p.ReadyToServe() && (p.Stable() == p.Last() || without(n2Acts)):
		as = append(as, action{do: runEffect, x: i, optional: w.record.primary != i})
	}
	return as
}

// act: a primary's turn does something outside. Whether it hears of what has come of it is another
// matter.
func (w *world) runEffect(i int8) {
	r, k := w.r(i), len(w.replicas[i].executed)
	if w.other != nil {
		r.effectResult = 1 // when the other group has answered
		w.called().callFor(i+1, seqNum(r.effectCount()+1), orderNum(k), r.executed[k-1])
		return
	}
	r.effectResult = w.recordEffect(effect{orderNum(k), r.executed[k-1]})
}

// asks is what the world says.
func (w *world) recordEffect(d effect) uint64 {
	g := w.g()
	g.effects = append(slices.Clip(g.effects), d)
	return uint64(len(g.effects))
}

// learnOutside: the turn has learnt that, which has the next place, and is over (N1). The backups
// have it from this primary alone, at once.
func (w *world) finishEffect(i int8) {
	r := w.r(i)
	if w.other != nil {
		r.effectResult = w.answer(i)
	}
	o, _ := r.primary.OrderEffect(r.effectResult, nil, 1, w.clock(i))
	r.effectResult = 0
	r.executed = append(r.executed, newTurn(orderstate.Ordered{OrderInfo: o}))
	m, _ := r.primary.History().Lookup(o.Message())
	w.multicast(i, r.primary.Push(r.primary.Stable()), []message{m})
	w.advance(i)
}

// inTurn: a backup's turn learns what is ordered next, and no other does.
func (w *world) checkEffectOrder(r *replica, next orderstate.Ordered) {
	if w.awaitsEffect(r) != (next.Kind == orderstate.EffectResult) {
		w.fail("N1: after %v there is %v", r.executed, next)
	}
}

// taking is a turn as a replica takes it: without N1 each asks the world itself.
func (w *world) executeTurn(t turn) turn {
	if w.scope.Effects && t.kind == orderstate.Request && t.seqNum == 1 && without(n1) {
		t.result = w.recordEffect(effect{})
	}
	return t
}

// newestOutcome is the last one up to k; none is the zero value.
func (r *replica) lastEffect(k orderNum) turn {
	for ; k > 0; k-- {
		if t := r.executed[k-1]; t.kind == orderstate.EffectResult {
			return t
		}
	}
	return turn{}
}

// relies: a caller has seen something that depends on an outcome.
func (w *world) observeEffect(t turn) {
	if t.kind == orderstate.EffectResult && !slices.Contains(w.record.observed, t) {
		g := w.g()
		g.observed = append(slices.Clip(g.observed), t)
	}
}

// keepsOutside is N2: the world can't be told that something is lost, nor can a caller of what was
// learnt from it.
func (w *world) checkEffects(p *replica) {
	for _, d := range w.record.effects {
		if d.k > 0 && (int(d.k) > len(p.executed) || p.executed[d.k-1] != d.turn) {
			w.fail("N2: something was done outside for c%d.%d as %d, which isn't there in epoch %d", d.turn.session,
				d.turn.seqNum, d.k, p.primary.Epoch())
		}
	}
	for _, t := range w.record.observed {
		if int(t.session) > len(p.executed) || p.executed[t.session-1] != t {
			w.fail("N2: a caller has seen what depends on the outcome %d, which is lost in epoch %d", t.session,
				p.primary.Epoch())
		}
	}
}

// answers says whether a replica's reply to a message depends on k.
func (r *replica) repliedAt(id orderstate.MessageID, k orderNum) bool {
	if int(k) > len(r.executed) {
		return false
	}
	return r.executed[k-1].is(id) || r.executed[k-1].kind == orderstate.EffectResult && r.executed[k-2].is(id)
}
