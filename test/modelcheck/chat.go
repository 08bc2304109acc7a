package modelcheck

import (
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
)

// chat is a source's streaming call, in scopes with Chat. The source's first message opens it; all
// that it sends are inputs, and the reply to one says only that it is ordered (S7). Whatever
// anybody says is put out on every stream that is open: so a turn sends outputs that its own source
// hasn't asked for (S6).
type chat struct {
	flight   *packet // the next output, on its way
	waiting  output  // arrived, and not accepted yet (R1)
	accepted []output
	ticks    []uint8 // when each was sent, in scopes with Time (S11)
}

// output is what a turn has put out on a stream.
type output struct {
	reply orderstate.Reply
	turn  turn
}

func (o output) appendTo(b []byte) []byte {
	return o.turn.appendTo(appendInts(b, uint64(o.reply.Epoch), uint64(o.reply.OrderNum), o.reply.Number))
}

func (c *chat) appendTo(b []byte) []byte {
	b = c.waiting.appendTo(appendInts(b, len(c.accepted)))
	for _, o := range c.accepted {
		b = o.appendTo(b)
	}
	b = append(appendInts(b, len(c.ticks)), c.ticks...)
	if b = appendBools(b, c.flight != nil); c.flight != nil {
		b = appendInts(b, c.flight.id)
	}
	return b
}

func (c chat) clone() chat {
	c.accepted, c.ticks = slices.Clone(c.accepted), slices.Clone(c.ticks)
	return c
}

// outputs returns the turns of a replica that have put something out on a source's stream, and
// whether the handler is still at work. It ends with a break. Who has joined has no handler for
// what was open at its snapshot (S15).
func (r *replica) outputs(j int8) (turns []orderNum, running bool) {
	for i, t := range r.executed {
		its := t.session == sessionOf(j) && t.seqNum == 1
		running = running && orderNum(i) != r.joinedAt || its && t.kind == orderstate.Request
		if running && (t.kind == orderstate.Request || its && t.kind == orderstate.Abort) {
			turns = append(turns, orderNum(i+1))
			running = t.kind == orderstate.Request
		}
	}
	return turns, running
}

// speak sends each source the next output of its stream, if that may leave.
func (w *world) sendOutputs(i int8) {
	r := w.replicas[i]
	if r.status != up || r.primary == nil || !r.serving {
		return
	}
	for j := range int8(w.scope.Sources) {
		s := w.sources[j]
		if s.status != up || !s.ready || s.primaryID != i || s.state.Epoch() != r.primary.Epoch() || w.partitioned(i, node(j)) ||
			s.chat.flight != nil || s.chat.waiting.reply.Epoch != 0 {
			continue
		}
		if turns, _ := r.outputs(j); len(turns) > len(s.chat.accepted) {
			w.sendOutput(i, j, turns[len(s.chat.accepted)])
		}
	}
}

// putOut sends what the turn k has put out on a source's stream.
func (w *world) sendOutput(i, j int8, k orderNum) {
	p, t := w.replicas[i].primary, w.replicas[i].executed[k-1]
	number, members := p.Required()
	out := &packet{kind: streamOutput, epoch: p.Epoch(), k: k, stable: p.Stable(), number: number, members: members, turn: t}
	switch {
	case t.kind == orderstate.Abort && without(s6End):
		out.k = 0
	case !p.CanReply(sessionOf(j), k) && !without(r11Outputs):
		return
	case w.scope.Level == Stable && t.session != sessionOf(j) && p.Stable() < k && !without(s12):
		return // backups acknowledge to the source whose message it was
	default:
		out.sealed = []orderstate.Announcement{seal(p.Multicast(sessionOf(j), 0, k, nil))}
	}
	if w.scope.Time > 0 {
		latest, until := w.replicas[i].ticked[j], w.leaseExpiry(i)
		if until <= w.record.now {
			return
		}
		out.tick, out.left = latest.number, until-latest.at
	}
	w.logf("S%d says on C%d's stream what %d has put out", i+1, j+1, k)
	w.s(j).chat.flight = w.intern(out)
}

// hears: an output arrives at its source.
func (w *world) receiveOutput(j int8) {
	s := w.s(j)
	p := s.chat.flight
	s.chat.flight = nil
	w.learn(j, p)
	s.state.Require(p.epoch, p.number, p.members)
	if !w.leaseValid(s, p) {
		w.logf("C%d drops it: its primary has no authority", j+1)
		w.reopenStream(j) // which has the output again
		return
	}
	s.chat.waiting = output{
		orderstate.Reply{Epoch: p.epoch, OrderNum: p.k, Number: p.number, Stable: w.scope.Level == Stable}, p.turn,
	}
	w.acceptReplies(j)
}

// handOverOutput is S6: an output is accepted as a reply is.
func (w *world) acceptOutput(j int8) {
	s := w.s(j)
	o := s.chat.waiting
	if o.reply.Epoch == 0 {
		return
	}
	switch d := s.state.Accept(o.reply); d {
	case orderstate.Accept:
		w.logf("C%d accepts what %d has put out", j+1, o.reply.OrderNum)
		w.checkAccepted(j, o.reply)
		if w.scope.Time > 0 && o.reply.Epoch < w.record.expiredBelow {
			w.fail("R10: C%d accepts an output of epoch %d, and A has passed since the next was elected", j+1,
				o.reply.Epoch)
		}
		s.chat.accepted, s.chat.waiting = append(s.chat.accepted, o), output{}
	case orderstate.Drop:
		s.chat.waiting = output{}
	}
}

// continues is I5 for streams: what a source has heard is what the primary's handler has put out,
// from the first on.
func (w *world) checkOutputsPreserved(i, j int8) {
	accepted := w.sources[j].chat.accepted
	if len(accepted) == 0 {
		return
	}
	r := w.replicas[i]
	turns, _ := r.outputs(j)
	for n, o := range accepted {
		if n >= len(turns) || r.executed[turns[n]-1] != o.turn {
			w.fail("I5: C%d has heard what %d had put out in epoch %d; in epoch %d its stream goes on otherwise, and "+
				"nobody has said so", j+1, o.reply.OrderNum, o.reply.Epoch, r.primary.Epoch())
		}
	}
}

// speakAlike is I1 for streams: replicas that have executed the same have put out the same.
func (w *world) checkOutputsAgree(n, i int8) {
	for j := range int8(w.scope.Sources) {
		one, _ := w.replicas[n].outputs(j)
		if other, _ := w.replicas[i].outputs(j); !slices.Equal(one, other) {
			w.fail("I1: on C%d's stream S%d has put something out at %v, and S%d at %v", j+1, n+1, one, i+1, other)
		}
	}
}

// inputsFollow: no replica executes an input without those before it.
func (w *world) checkInputOrder(i int8) {
	var last [maxSources]seqNum
	for _, t := range w.replicas[i].executed {
		if t.kind != orderstate.Request {
			continue
		}
		if j := sourceOf(t.session); t.seqNum == last[j]+1 {
			last[j]++
		} else {
			w.fail("S7: S%d executes c%d.%d after c%d.%d", i+1, t.session, t.seqNum, t.session, last[j])
		}
	}
}

// enabledNotes appends the notes that a primary may order now: a mark only where no handler is at
// work, since none can be begun again here (S15).
func (w *world) enabledControl(i int8, as []action) []action {
	left := &w.record.left
	if r := w.replicas[i]; left.Aborts+left.Barriers == 0 || r.primary == nil || !w.serves(i) {
		return as
	}
	quiet := true
	for j := range int8(w.scope.Sources) {
		if _, running := w.replicas[i].outputs(j); running {
			if quiet = false; left.Aborts > 0 {
				as = append(as, action{do: abortStream, x: i, y: j, optional: true})
			}
		}
	}
	if quiet && left.Barriers > 0 {
		as = append(as, action{do: orderBarrier, x: i, optional: true})
	}
	return as
}

// note orders the break of a source's streaming call, or a mark.
func (w *world) orderControl(a action) {
	r, left := w.r(a.x), &w.g().left
	now := w.clock(a.x)
	var o orderstate.OrderInfo
	var changes orderstate.Changes
	if a.do == orderBarrier {
		left.Barriers--
		o, _, changes = r.primary.OrderBarrier(now)
	} else {
		left.Aborts--
		o, _, changes = r.primary.OrderAbort(sessionOf(a.y), 1, orderstate.CallerGone, now)
	}
	r.executed = append(r.executed, newTurn(orderstate.Ordered{OrderInfo: o}))
	w.logf("S%d orders %s", a.x+1, formatEntry(o))
	if changes.Push {
		w.null(a.x)
	}
}

// atMark is S15: a snapshot is taken where the last turn was a mark.
func (w *world) atBarrier(donor *replica) bool {
	n := len(donor.executed)
	return !w.scope.Chat || n > 0 && donor.executed[n-1].kind == orderstate.Barrier || without(s15)
}

// authorityLasts is A in scopes with Time, where all clocks run at one speed.
const leaseDuration = 2

// tick is the newest one that a replica has had of a source, and when that arrived (S11).
type tick struct{ number, at uint8 }

// authority is until when a replica has authority: it reads the store as often as can be.
func (w *world) leaseExpiry(i int8) uint8 {
	if w.record.primary == i {
		return w.record.now + leaseDuration
	}
	return w.record.elected + leaseDuration
}

// timePasses: when a primary was elected for A, none before it has authority (R10).
func (w *world) advanceTime() {
	g := w.g()
	if g.now++; g.epoch > 1 && g.now >= g.elected+leaseDuration {
		g.expiredBelow = g.epoch
	}
}

// ticks: a source sends the next one to whom it takes for the primary.
func (w *world) sendTick(j int8) {
	s := w.s(j)
	if n := len(s.chat.ticks); without(s11Numbered) {
		s.chat.ticks = s.chat.ticks[:n-1]
	}
	s.chat.ticks = append(s.chat.ticks, w.record.now)
	w.send(node(j), s.primaryID, &packet{kind: clockTick, tick: uint8(len(s.chat.ticks))})
}

// beginsStream: a source has opened its stream anew, and its opening has brought a tick.
func (w *world) reopenStream(j int8) {
	s := w.s(j)
	if s.chat.flight = nil; w.scope.Time == 0 || !w.alive(s.primaryID) {
		return
	}
	s.chat.ticks = append(s.chat.ticks, w.record.now)
	w.r(s.primaryID).ticked[j] = tick{uint8(len(s.chat.ticks)), w.record.now}
}

// inAuthority says whether a source may accept an output, as far as authority goes (S11). Where no
// time passes that is idealised, as for replies.
func (w *world) leaseValid(s *source, p *packet) bool {
	switch {
	case w.scope.Time == 0:
		return p.epoch >= w.record.expiredBelow || without(r10)
	case without(s11):
		return true
	case without(s11Named):
		return w.record.now-s.chat.ticks[len(s.chat.ticks)-1] < p.left
	}
	return w.record.now-s.chat.ticks[p.tick-1] < p.left
}
