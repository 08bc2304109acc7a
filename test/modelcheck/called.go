package modelcheck

import (
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy/orderstate"
)

// This file has two groups: the turns of the one call the other, in scopes with Called. Both are as
// everywhere else in this package. The state of the called group is one part of the calling one's.
//
// To the called group, the calling one is two sources with one session, one after the other: the
// processes of its first primary and of the next (N3). Each speaks from when it leads until it
// dies, or knows that it doesn't lead any more.

// nested is a scope with two groups, of two replicas each. The called one has three sources: a
// client of its own, and those two processes. Its Calls are that client's, and the turns'.
func nested(s, called Scope) Scope {
	for _, g := range [...]*Scope{&s, &called} {
		g.Replicas, g.Outstanding, g.Epochs = 2, 1, 2
		if g.Level != Stable {
			g.Max = 8
		}
	}
	called.Sources = maxSources
	s.Effects, s.Called, s.Bound = true, &called, 2e6
	return s
}

// calledOnce is a turn that calls the other group, and has its outcome. calledTwice is another one,
// and a call of the other group's client behind it.
var (
	calledOnce = []string{"C1 calls", "C1→S2", "RPC c1.1", "S1→S2", "S2→S1", "S1's turn does something outside",
		"S1→T2", "RPC n.1", "RPC n.1", "T1 is idle", "T1→T2", "T2→S1", "S1's turn learns what has come of it",
		"S1→S2", "S2→S1", "RPC c1.1"}
	calledTwice = []string{"C2 calls", "C2→S2", "RPC c2.1", "S1→S2", "S2→S1", "S1's turn does something outside",
		"S1→T2", "RPC n.2", "D calls", "D→T2", "RPC d.1", "RPC d.1"}
)

// calledGroup is what all states of a called group share, and those that were reached.
type calledGroup struct {
	*universe
	ids    map[vector]uint32
	states []*calledState
}

// reached is a state of a called group. What it does by itself doesn't depend on the other group:
// so each step is done once.
type calledState struct {
	world *world
	as    []action
	to    []uint32 // by action; 0: not done yet, as nothing leads to the first state
}

func newCalledGroup(scope *Scope) *calledGroup {
	if scope == nil {
		return nil
	}
	return &calledGroup{universe: newUniverse(scope), ids: map[vector]uint32{}}
}

// inOther tells of the called group: its replicas are T1…, its client is D, and S1 and S2 call it.
var calledNames = strings.NewReplacer("S1", "T1", "S2", "T2", "S3", "T3", "C1", "D", "C2", "S1", "C3", "S2",
	"c1.", "d.", "c2.", "n.", "c3.", "n.")

// called returns the called group to be changed.
func (w *world) called() *world {
	if !w.take(ownOther) {
		c := *w.other
		c.owned, c.violation = 0, nil
		w.other = &c
	}
	if w.log != nil && w.other.log == nil {
		w.other.log = new(strings.Builder)
	}
	return w.other
}

// keepOther interns the state of the called group, and checks one that is new.
func (w *world) internOther() uint32 {
	if w.owned&(1<<ownOther) == 0 {
		return w.otherID
	}
	c, g := w.other, w.universe.called
	v := c.vector()
	id, ok := g.ids[v]
	if !ok && c.violation == nil {
		id = uint32(len(g.states))
		g.ids[v] = id
		g.states = append(g.states, &calledState{world: c})
		c.check()
	}
	if c.violation != nil {
		w.fail("%s", calledNames.Replace(c.violation.Error()))
	}
	if c.log != nil {
		w.log.WriteString(calledNames.Replace(c.log.String()))
		c.log = nil
	}
	w.other, w.otherID = g.states[id].world, id
	return id
}

func (w *world) enabledOther(as []action) []action {
	if w.other == nil {
		return as
	}
	state := w.universe.called.states[w.otherID]
	if state.as == nil {
		state.as = w.other.enabled([]action{})
		for i := range state.as {
			state.as[i].other, state.as[i].number = true, uint16(i)
		}
		state.to = make([]uint32, len(state.as))
	}
	return append(as, state.as...)
}

// stepOther is a step of the called group by itself.
func (w *world) stepOther(a action) {
	state := w.universe.called.states[w.otherID]
	if to := state.to[a.number]; to != 0 && w.log == nil {
		w.other, w.otherID = w.universe.called.states[to].world, to
		return
	}
	c, n := w.called(), a.number
	a.other, a.number = false, 0
	c.step(a)
	c.settle()
	if to := w.internOther(); w.violation == nil {
		state.to[n] = to
	}
	w.owned &^= 1 << ownOther
}

// speakers lets the called group hear who leads this one, and hear no more who doesn't.
func (w *world) updateCallers() {
	for i := range int8(maxSources - 1) {
		r, fate := w.replicas[i], w.other.sources[i+1].status
		switch {
		case fate == up && r.primary == nil:
			w.called().end(node(i+1), gone)
		case fate == absent && r.status == up && r.primary != nil:
			w.called().connectNextCaller(i + 1)
		}
	}
}

// hearsNext: another process goes on with the calling group's session. It opens its streams.
func (w *world) connectNextCaller(j int8) {
	w.take(ownSource + int(j))
	w.sources[j] = &source{state: orderstate.NewSource()}
	for i := range int8(w.scope.Replicas) {
		if w.alive(i) {
			w.connectSource(i, j)
		}
	}
}

// speaks says whether a source is the calling group's.
func (w *world) isGroupClient(j int8) bool { return j > 0 && w.scope.Sources == maxSources }

// spokenFor says whether another process has gone on with a source's session.
func (w *world) isReplaced(j int8) bool {
	return w.isGroupClient(j) && j < maxSessions && (w.sources[j].status == gone || w.sources[maxSessions].status != absent)
}

// lives says whether anybody does who speaks for a source's session.
func (w *world) sessionAlive(j int8) bool {
	return w.alive(node(j)) || w.isGroupClient(j) && w.alive(node(maxSessions))
}

// hearsSpeaker: a replica takes nothing, on streams, from who has led the calling group before the
// one that it hears (N3).
func (w *world) admitCaller(i, j int8) bool {
	if !w.isGroupClient(j) || w.replicas[i].caller == j {
		return true
	}
	if w.replicas[i].caller > j {
		return false
	}
	w.r(i).caller = j
	return true
}

// tellsHeld is up to where a source says that it holds the order. One that speaks for a group
// doesn't say so: the next one may not hold that (N3).
func (w *world) reportedHeld(j int8) orderNum {
	if w.isGroupClient(j) && !without(n3Holds) {
		return 0
	}
	return w.sources[j].state.HeldUpTo()
}

// hearsAnother says whether a replica has ended its stream to a source, since it hears the next.
func (w *world) callerFenced(from, to int8) bool {
	return from < maxReplicas && to >= maxReplicas && w.isGroupClient(to-maxReplicas) &&
		w.replicas[from].caller > to-maxReplicas
}

// What a turn has learnt that has no answer; answers are higher.
const (
	timedOut = 2 // it has given its call up
	rejected = 3 // another primary has gone on since
)

// learnt is how many outcomes a replica's turns have taken.
func (r *replica) effectCount() (n int) {
	for _, t := range r.executed {
		if t.kind == orderstate.EffectResult {
			n++
		}
	}
	return n
}

// callFor makes a call that the turn k of the calling group makes: the seqNum, and all else that
// the message has, follow from that group's order.
func (w *world) callFor(j int8, q seqNum, k orderNum, t turn) {
	s, mark := w.s(j), q-1
	if len(s.calls) < int(mark) {
		if without(n3Mark) {
			mark = 0
		}
		if without(n3Counts) {
			q, mark = 1, 0
		}
		s.calls = append(s.calls, make([]call, int(q)-1-len(s.calls))...) // those were another process's
		for i := range s.calls {
			s.calls[i].done = true
		}
	}
	w.issueAs(j, message{MessageID: orderstate.MessageID{Session: sessionOf(j), SeqNum: q}, AnsweredUpTo: mark,
		Digest: uint64(k)<<24 | uint64(t.session)<<16 | uint64(t.seqNum)<<8 | uint64(mark)})
}

// caller is the turn that has made a call.
func caller(t turn) (k orderNum, id orderstate.MessageID) {
	return orderNum(t.result >> 24), orderstate.MessageID{Session: session(t.result >> 16 & 255),
		SeqNum: seqNum(t.result >> 8 & 255)}
}

func (w *world) enabledCall(i int8, as []action) []action {
	if w.answer(i) != 0 {
		return append(as, action{do: finishEffect, x: i, optional: w.record.primary != i})
	}
	if w.record.left.Timeouts > 0 {
		as = append(as, action{do: timeOutCall, x: i, optional: true})
	}
	return as
}

// answer is what has come of a replica's last call; 0: nothing yet.
func (w *world) answer(i int8) uint64 {
	calls := w.other.sources[i+1].calls
	if c := calls[len(calls)-1]; c.done {
		return c.effect.result
	}
	return 0
}

func (w *world) timeOutCall(i int8) {
	w.g().left.Timeouts--
	s := w.called().s(i + 1)
	c := &s.calls[len(s.calls)-1]
	c.done, c.waiting, c.effect = true, orderstate.Reply{}, turn{result: timedOut}
}

// dependsOn is what a reply brings besides: the newest outcome that it depends on; or, if a group
// is called, what it answers, which depends on all that was executed before.
func (w *world) dependsOn(r *replica, o pendingReply) turn {
	if w.isGroupClient(o.source) {
		return turn{result: r.resultAt(o.orderNum)}
	}
	return r.lastEffect(o.orderNum)
}

// says is what a called group answers as k.
func (r *replica) resultAt(k orderNum) uint64 {
	h := uint64(0)
	for _, t := range r.executed[:k] {
		h = mix(h^uint64(t.session)<<8^uint64(t.seqNum)^t.result<<16, 0xff51afd7ed558ccd)
	}
	return h | 1<<63
}

// bringsAll is R2 for who goes on with a session: what its primary leaves out of a reply is held by
// that process, not by the one before.
func (w *world) checkPiggyback(i int8, o pendingReply, r run) {
	s := w.sources[o.source]
	if w.isGroupClient(o.source) && w.replicas[i].caller == o.source && s.state.Epoch() == r.Epoch &&
		r.First-1 > max(s.state.HeldUpTo(), w.replicas[i].primary.Stable()) {
		w.fail("R2: a reply to C%d leaves out what is below %d, and that holds the order up to %d only", o.source+1,
			r.First, s.state.HeldUpTo())
	}
}

// saysAnswered takes N4 away: a source that has its answer says so before its group knows.
func (w *world) releaseReplyEarly(j int8, i int) {
	if s := w.sources[j]; w.isGroupClient(j) && without(n4) && w.replicas[s.primaryID].primary != nil {
		w.r(s.primaryID).primary.Classify(s.calls[i].message.MessageID, s.calls[i].message.SeqNum)
	}
}

// keepsCalls is what holds between the two groups: a call was executed at most once, for a turn
// that the calling group has; and what that has learnt is what the other one has said, and still
// would.
func (w *world) checkNestedCalls(p *replica) {
	if w.other == nil {
		return
	}
	t := w.other.replicas[w.other.record.primary]
	if t.status != up || t.primary == nil {
		return
	}
	var calls []turn
	var output []uint64
	for n, c := range t.executed {
		if c.kind != orderstate.Request || c.session != maxSessions {
			continue
		}
		k, id := caller(c)
		if int(k) > len(p.executed) || !p.executed[k-1].is(id) {
			w.fail("N2: the called group has executed a call for %s as %d, which isn't there in epoch %d", formatID(id),
				k, p.primary.Epoch())
		}
		if slices.ContainsFunc(calls, func(o turn) bool { return o.result>>8 == c.result>>8 }) {
			w.fail("I4: the called group has executed the call of %s twice", formatID(id))
		}
		calls, output = append(calls, c), append(output, t.resultAt(orderNum(n+1)))
	}
	for _, o := range p.executed {
		if o.kind == orderstate.EffectResult && o.result > rejected && !slices.Contains(output, o.result) {
			w.fail("N2: the outcome %d is what the called group doesn't say any more", o.session)
		}
	}
}
