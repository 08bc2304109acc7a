package modelcheck

import (
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
)

// This file has turns that learn something outside the group (N1, N2), in scopes with Outside: the
// world says something else each time it is asked.

// deed is what a turn has done outside.
type deed struct {
	k    orderNum
	turn turn
}

// goesOut says whether a turn learns something outside.
func (w *world) goesOut(t turn) bool {
	return w.scope.Outside && t.kind == orderstate.Request && t.seqNum == 1 && !without(n1)
}

// isOut says whether a replica's last turn isn't over, since it is yet to learn something.
func (w *world) isOut(r *replica) bool {
	n := len(r.executed)
	return n > 0 && w.goesOut(r.executed[n-1])
}

// over is up to where a replica's turns are.
func (w *world) over(r *replica) orderNum {
	if w.isOut(r) {
		return orderNum(len(r.executed)) - 1
	}
	return orderNum(len(r.executed))
}

func (w *world) enabledOutside(i int8, as []action) []action {
	r := w.replicas[i]
	p := r.primary
	switch {
	case p == nil || !w.isOut(r):
	case r.learns > 0 && w.other != nil:
		as = w.enabledCall(i, as)
	case r.learns > 0:
		as = append(as, action{do: learns, x: i, disturbs: w.record.primary != i})
	case w.other != nil && !w.other.sources[i+1].ready:
	case !r.open && without(r124Turns):
	case r.hands.stage != offers && p.Held() && (p.Stable() == p.Last() || without(n2Acts)):
		as = append(as, action{do: acts, x: i, disturbs: w.record.primary != i})
	}
	return as
}

// act: a primary's turn does something outside. Whether it hears of what has come of it is another
// matter.
func (w *world) act(i int8) {
	r, k := w.r(i), len(w.replicas[i].executed)
	if w.other != nil {
		r.learns = 1 // when the other group has answered
		w.called().callFor(i+1, seqNum(r.learnt()+1), orderNum(k), r.executed[k-1])
		return
	}
	r.learns = w.asks(deed{orderNum(k), r.executed[k-1]})
}

// asks is what the world says.
func (w *world) asks(d deed) uint64 {
	g := w.g()
	g.deeds = append(slices.Clip(g.deeds), d)
	return uint64(len(g.deeds))
}

// learnOutside: the turn has learnt that, which has the next place, and is over (N1). The backups
// have it from this primary alone, at once.
func (w *world) learnOutside(i int8) {
	r := w.r(i)
	if w.other != nil {
		r.learns = w.answer(i)
	}
	o, _ := r.primary.OrderEffect(r.learns, nil, 1, w.clock(i))
	r.learns = 0
	r.executed = append(r.executed, turned(orderstate.Ordered{OrderInfo: o}))
	m, _ := r.primary.History().Has(o.Message())
	w.multicast(i, r.primary.Push(r.primary.Stable()), []message{m})
	w.moved(i)
}

// inTurn: a backup's turn learns what is ordered next, and no other does.
func (w *world) inTurn(r *replica, next orderstate.Ordered) {
	if w.isOut(r) != (next.Kind == orderstate.Outcome) {
		w.fail("N1: after %v there is %v", r.executed, next)
	}
}

// taking is a turn as a replica takes it: without N1 each asks the world itself.
func (w *world) taking(t turn) turn {
	if w.scope.Outside && t.kind == orderstate.Request && t.seqNum == 1 && without(n1) {
		t.learnt = w.asks(deed{})
	}
	return t
}

// newestOutcome is the last one up to k; none is the zero value.
func (r *replica) newestOutcome(k orderNum) turn {
	for ; k > 0; k-- {
		if t := r.executed[k-1]; t.kind == orderstate.Outcome {
			return t
		}
	}
	return turn{}
}

// relies: a caller has seen something that depends on an outcome.
func (w *world) relies(t turn) {
	if t.kind == orderstate.Outcome && !slices.Contains(w.record.relied, t) {
		g := w.g()
		g.relied = append(slices.Clip(g.relied), t)
	}
}

// keepsOutside is N2: the world can't be told that something is lost, nor can a caller of what was
// learnt from it.
func (w *world) keepsOutside(p *replica) {
	for _, d := range w.record.deeds {
		if d.k > 0 && (int(d.k) > len(p.executed) || p.executed[d.k-1] != d.turn) {
			w.fail("N2: something was done outside for c%d.%d as %d, which isn't there in epoch %d", d.turn.session,
				d.turn.seqNum, d.k, p.primary.Epoch())
		}
	}
	for _, t := range w.record.relied {
		if int(t.session) > len(p.executed) || p.executed[t.session-1] != t {
			w.fail("N2: a caller has seen what depends on the outcome %d, which is lost in epoch %d", t.session,
				p.primary.Epoch())
		}
	}
}

// answers says whether a replica's reply to a message depends on k.
func (r *replica) answers(id orderstate.MessageID, k orderNum) bool {
	if int(k) > len(r.executed) {
		return false
	}
	return r.executed[k-1].is(id) || r.executed[k-1].kind == orderstate.Outcome && r.executed[k-2].is(id)
}
