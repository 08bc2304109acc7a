package modelcheck

import (
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
)

// effect is an executed side effect, in scopes with Effects. Each execution has a different result.
type effect struct {
	k    orderNum
	turn turn
}

// hasEffect reports whether turn t has a side effect.
func (w *world) hasEffect(t turn) bool {
	return w.scope.Effects && t.kind == orderstate.Request && t.seqNum == 1 && !without(n1)
}

// awaitsEffect reports whether the last turn of r is blocked on an effect result.
func (w *world) awaitsEffect(r *replica) bool {
	n := len(r.executed)
	return n > 0 && w.hasEffect(r.executed[n-1])
}

// completed returns the order number of the last finished turn of r.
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

// runEffect performs the side effect of primary i. Ordering its result is a separate step.
func (w *world) runEffect(i int8) {
	r := w.r(i)
	k := len(w.replicas[i].executed)
	if w.other != nil {
		r.effectResult = 1 // a placeholder until the called group replies
		w.called().callFor(i+1, seqNum(r.effectCount()+1), orderNum(k), r.executed[k-1])
		return
	}
	r.effectResult = w.recordEffect(effect{orderNum(k), r.executed[k-1]})
}

// recordEffect records an execution and returns its unique result.
func (w *world) recordEffect(d effect) uint64 {
	g := w.g()
	g.effects = append(slices.Clip(g.effects), d)
	return uint64(len(g.effects))
}

// finishEffect orders the effect result, which ends the turn, and sends it to the backups.
func (w *world) finishEffect(i int8) {
	r := w.r(i)
	if w.other != nil {
		r.effectResult = w.answer(i)
	}
	o, _ := r.primary.OrderCommand(r.effectResult, nil, 1, w.clock(i))
	r.effectResult = 0
	r.executed = append(r.executed, newTurn(orderstate.Ordered{OrderInfo: o}))
	m, _ := r.primary.History().Lookup(o.Message())
	w.multicast(i, r.primary.Push(r.primary.Stable()), []message{m})
	w.advance(i)
}

// checkEffectOrder checks that the next entry is an effect result exactly if r is waiting for one.
func (w *world) checkEffectOrder(r *replica, next orderstate.Ordered) {
	if w.awaitsEffect(r) != (next.Kind == orderstate.Command) {
		w.fail("misplaced effect result: %v is followed by %v", r.executed, next)
	}
}

// executeTurn returns t unchanged, unless mutation testing makes every replica run side effects
// itself. In that case it runs the effect and stores the new result in t.
func (w *world) executeTurn(t turn) turn {
	if w.scope.Effects && t.kind == orderstate.Request && t.seqNum == 1 && without(n1) {
		t.result = w.recordEffect(effect{})
	}
	return t
}

// lastEffect returns the last effect result up to entry k, or the zero turn.
func (r *replica) lastEffect(k orderNum) turn {
	for ; k > 0; k-- {
		if t := r.executed[k-1]; t.kind == orderstate.Command {
			return t
		}
	}
	return turn{}
}

// observeEffect records that a client accepted a reply that depends on effect result t.
func (w *world) observeEffect(t turn) {
	if t.kind == orderstate.Command && !slices.Contains(w.record.observed, t) {
		g := w.g()
		g.observed = append(slices.Clip(g.observed), t)
	}
}

// checkEffects checks that the log of p has every turn whose side effect ran, and every effect
// result that a client observed.
func (w *world) checkEffects(p *replica) {
	for _, d := range w.record.effects {
		if d.k > 0 && (int(d.k) > len(p.executed) || p.executed[d.k-1] != d.turn) {
			w.fail("side effect of c%d.%d at entry %d ran, but epoch %d dropped that entry", d.turn.session,
				d.turn.seqNum, d.k, p.primary.Epoch())
		}
	}
	for _, t := range w.record.observed {
		if int(t.session) > len(p.executed) || p.executed[t.session-1] != t {
			w.fail("a client observed effect result %d, but epoch %d dropped it", t.session,
				p.primary.Epoch())
		}
	}
}

// repliedAt reports whether the entry that r executed at order number k is request id, or the
// result of that request's side effect.
func (r *replica) repliedAt(id orderstate.MessageID, k orderNum) bool {
	if int(k) > len(r.executed) {
		return false
	}
	return r.executed[k-1].is(id) || r.executed[k-1].kind == orderstate.Command && r.executed[k-2].is(id)
}
