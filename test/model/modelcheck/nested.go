package modelcheck

import (
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy/orderstate"
)

// In scopes with Called, handlers of one group make nested calls to a second group, whose state is
// one part of the first group's state. The called group sees the caller's two successive primaries
// as two clients that share a session. Each is active until it crashes or steps down.

// nested returns a scope with two groups of two replicas each. called.Calls counts the calls of the
// called group's own client, then the nested calls.
func nested(s, called Scope) Scope {
	for _, g := range [...]*Scope{&s, &called} {
		g.Replicas = 2
		g.Outstanding = 1
		g.Epochs = 2
		if g.Level != Stable {
			g.Max = 8
		}
	}
	called.Sources = maxSources
	s.Effects = true
	s.Called = &called
	s.Bound = 2e6
	return s
}

// calledOnce is a trace prefix that completes one nested call. calledTwice continues with a second
// one, followed by a call from the called group's own client.
var (
	calledOnce = []string{"C1 calls", "C1→S2", "RPC c1.1", "S1→S2", "S2→S1", "S1 runs a side effect",
		"S1→T2", "RPC n.1", "RPC n.1", "T1 is idle", "T1→T2", "T2→S1", "S1 orders the effect result",
		"S1→S2", "S2→S1", "RPC c1.1"}
	calledTwice = []string{"C2 calls", "C2→S2", "RPC c2.1", "S1→S2", "S2→S1", "S1 runs a side effect",
		"S1→T2", "RPC n.2", "D calls", "D→T2", "RPC d.1", "RPC d.1"}
)

// calledGroup interns the states of the called group.
type calledGroup struct {
	*universe
	ids    map[vector]uint32
	states []*calledState
}

// calledState is a state of the called group with its cached transitions, which do not depend on
// the calling group.
type calledState struct {
	world *world
	as    []action
	to    []uint32 // ID of the state that each action leads to; 0 if not computed yet
}

func newCalledGroup(scope *Scope) *calledGroup {
	if scope == nil {
		return nil
	}
	return &calledGroup{universe: newUniverse(scope), ids: map[vector]uint32{}}
}

// calledNames renames the called group's nodes in traces: replicas T1…, client D, callers S1, S2.
var calledNames = strings.NewReplacer("S1", "T1", "S2", "T2", "S3", "T3", "C1", "D", "C2", "S1", "C3", "S2",
	"c1.", "d.", "c2.", "n.", "c3.", "n.")

// called returns a mutable copy of the called group.
func (w *world) called() *world {
	if !w.take(ownOther) {
		c := *w.other
		c.owned = 0
		c.violation = nil
		w.other = &c
	}
	if w.log != nil && w.other.log == nil {
		w.other.log = new(strings.Builder)
	}
	return w.other
}

// internOther interns the called group's state, and checks it if it is new.
func (w *world) internOther() uint32 {
	if w.owned&(1<<ownOther) == 0 {
		return w.otherID
	}
	c := w.other
	g := w.universe.called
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
	w.other = g.states[id].world
	w.otherID = id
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

// stepOther applies an action of the called group.
func (w *world) stepOther(a action) {
	state := w.universe.called.states[w.otherID]
	if to := state.to[a.number]; to != 0 && w.log == nil {
		w.other = w.universe.called.states[to].world
		w.otherID = to
		return
	}
	c := w.called()
	n := a.number
	a.other = false
	a.number = 0
	c.step(a)
	c.settle()
	if to := w.internOther(); w.violation == nil {
		state.to[n] = to
	}
	w.owned &^= 1 << ownOther
}

// updateCallers connects this group's primary to the called group, and disconnects a former one.
func (w *world) updateCallers() {
	for i := range int8(maxSources - 1) {
		r := w.replicas[i]
		st := w.other.sources[i+1].status
		switch {
		case st == up && r.primary == nil:
			w.called().end(node(i+1), gone)
		case st == absent && r.status == up && r.primary != nil:
			w.called().connectNextCaller(i + 1)
		}
	}
}

// connectNextCaller resumes the calling group's session from its new primary.
func (w *world) connectNextCaller(j int8) {
	w.take(ownSource + int(j))
	w.sources[j] = &source{state: orderstate.NewSource()}
	for i := range int8(w.scope.Replicas) {
		if w.alive(i) {
			w.connectSource(i, j)
		}
	}
}

// isGroupClient reports whether client j is a primary of the calling group.
func (w *world) isGroupClient(j int8) bool { return j > 0 && w.scope.Sources == maxSources }

// isReplaced reports whether client j is a former primary of the calling group.
func (w *world) isReplaced(j int8) bool {
	return w.isGroupClient(j) && j < maxSessions &&
		(w.sources[j].status == gone || w.sources[maxSessions].status != absent)
}

// sessionAlive reports whether any live process uses the session of client j.
func (w *world) sessionAlive(j int8) bool {
	return w.alive(node(j)) || w.isGroupClient(j) && w.alive(node(maxSessions))
}

// admitCaller reports whether replica i accepts a packet from client j. A packet from the calling
// group's new primary fences the previous one.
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

// reportedHeld returns the order number up to which client j reports having all entries. A client
// that is itself a group reports 0, because its next primary may have fewer entries.
func (w *world) reportedHeld(j int8) orderNum {
	if w.isGroupClient(j) && !without(n3Holds) {
		return 0
	}
	return w.sources[j].state.HeldUpTo()
}

// callerFenced reports whether a replica has closed its stream to a calling group's former primary.
func (w *world) callerFenced(from, to int8) bool {
	return from < maxReplicas && to >= maxReplicas && w.isGroupClient(to-maxReplicas) &&
		w.replicas[from].caller > to-maxReplicas
}

// Results of nested calls that failed. Successful results are larger.
const (
	timedOut = 2
	rejected = 3 // a newer primary has taken over the session
)

// effectCount returns the number of effect results that r has executed.
func (r *replica) effectCount() (n int) {
	for _, t := range r.executed {
		if t.kind == orderstate.Command {
			n++
		}
	}
	return n
}

// callFor issues the nested call of turn k. The message depends only on the calling group's order.
func (w *world) callFor(j int8, q seqNum, k orderNum, t turn) {
	s := w.s(j)
	mark := q - 1
	if len(s.calls) < int(mark) {
		if without(n3Mark) {
			mark = 0
		}
		if without(n3Counts) {
			q = 1
			mark = 0
		}
		s.calls = append(s.calls, make([]call, int(q)-1-len(s.calls))...) // made by the previous primary
		for i := range s.calls {
			s.calls[i].done = true
		}
	}
	w.issueAs(j, message{MessageID: orderstate.MessageID{Session: sessionOf(j), SeqNum: q}, AnsweredUpTo: mark,
		Digest: uint64(k)<<24 | uint64(t.session)<<16 | uint64(t.seqNum)<<8 | uint64(mark)})
}

// caller returns the calling group's turn that made the nested call t.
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

// answer returns the result of the last nested call of replica i, or 0 if it is pending.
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
	c.done = true
	c.waiting = orderstate.Reply{}
	c.effect = turn{result: timedOut}
}

// dependsOn returns the data that the checker attaches to a reply: the result of a nested call, or
// otherwise the last effect result that the reply depends on.
func (w *world) dependsOn(r *replica, o pendingReply) turn {
	if w.isGroupClient(o.source) {
		return turn{result: r.resultAt(o.orderNum)}
	}
	return r.lastEffect(o.orderNum)
}

// resultAt returns the called group's response at entry k, a hash of all turns up to it.
func (r *replica) resultAt(k orderNum) uint64 {
	h := uint64(0)
	for _, t := range r.executed[:k] {
		h = mix(h^uint64(t.session)<<8^uint64(t.seqNum)^t.result<<16, 0xff51afd7ed558ccd)
	}
	return h | 1<<63
}

// checkPiggyback checks that the order entries r, sent with the reply to a nested call, leave no
// gap: every earlier entry must be stable or already held by the calling group's current primary.
func (w *world) checkPiggyback(i int8, o pendingReply, r run) {
	s := w.sources[o.source]
	if w.isGroupClient(o.source) && w.replicas[i].caller == o.source && s.state.Epoch() == r.Epoch &&
		r.First-1 > max(s.state.HeldUpTo(), w.replicas[i].primary.Stable()) {
		w.fail("reply to C%d starts at entry %d, but the client holds the order only up to %d", o.source+1,
			r.First, s.state.HeldUpTo())
	}
}

// sendReplyEarly injects a bug for mutation testing: the calling group lets the called group
// discard the reply to a nested call before the caller has replicated that result.
func (w *world) sendReplyEarly(j int8, i int) {
	if s := w.sources[j]; w.isGroupClient(j) && without(n4) && w.replicas[s.primaryID].primary != nil {
		w.r(s.primaryID).primary.Classify(s.calls[i].message.MessageID, s.calls[i].message.SeqNum)
	}
}

// checkNestedCalls checks that each nested call ran at most once, for a turn that is in the
// caller's log, and that each recorded result still matches the called group's history.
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
			w.fail("nested call of %s at entry %d was executed, but epoch %d dropped that entry", formatID(id),
				k, p.primary.Epoch())
		}
		if slices.ContainsFunc(calls, func(o turn) bool { return o.result>>8 == c.result>>8 }) {
			w.fail("duplicate: the called group has executed the call of %s twice", formatID(id))
		}
		calls, output = append(calls, c), append(output, t.resultAt(orderNum(n+1)))
	}
	for _, o := range p.executed {
		if o.kind == orderstate.Command && o.result > rejected && !slices.Contains(output, o.result) {
			w.fail("effect result %d no longer matches the called group's history", o.session)
		}
	}
}
