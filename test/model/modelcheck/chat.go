package modelcheck

import (
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
)

// chat is a client's streaming call in scopes with Chat. The client's first message opens it, and
// replies only acknowledge inputs. Each input is broadcast to all open streams, so a turn produces
// outputs for other sessions too.
type chat struct {
	flight   *packet // the output in transit
	waiting  output  // received but not yet accepted
	accepted []output
	ticks    []uint8 // when the client sent each lease-timing message; only with Scope.Time
}

// output is a message that a turn sent on a stream.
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
	b = appendBools(b, c.flight != nil)
	if c.flight != nil {
		b = appendInts(b, c.flight.id)
	}
	return b
}

func (c chat) clone() chat {
	c.accepted = slices.Clone(c.accepted)
	c.ticks = slices.Clone(c.ticks)
	return c
}

// outputs returns the turns that produced an output for client j, and whether its handler is still
// running. An abort ends the handler. A joiner has no handler for calls opened before its snapshot.
func (r *replica) outputs(j int8) (turns []orderNum, running bool) {
	for i, t := range r.executed {
		isOwn := t.session == sessionOf(j) && t.seqNum == 1
		running = running && orderNum(i) != r.joinedAt || isOwn && t.kind == orderstate.Request
		if running && (t.kind == orderstate.Request || isOwn && t.kind == orderstate.Abort) {
			turns = append(turns, orderNum(i+1))
			running = t.kind == orderstate.Request
		}
	}
	return turns, running
}

// sendOutputs makes primary i try to send the next stream output to each reachable client that has
// accepted all earlier ones.
func (w *world) sendOutputs(i int8) {
	r := w.replicas[i]
	if r.status != up || r.primary == nil || !r.serving {
		return
	}
	for j := range int8(w.scope.Sources) {
		s := w.sources[j]
		if s.status != up || !s.ready || s.primaryID != i || s.state.Epoch() != r.primary.Epoch() ||
			w.partitioned(i, node(j)) || s.chat.flight != nil || s.chat.waiting.reply.Epoch != 0 {
			continue
		}
		if turns, _ := r.outputs(j); len(turns) > len(s.chat.accepted) {
			w.sendOutput(i, j, turns[len(s.chat.accepted)])
		}
	}
}

// sendOutput sends client j the stream output of entry k, unless primary i must still wait for the
// backups' acknowledgements or its lease has expired.
func (w *world) sendOutput(i, j int8, k orderNum) {
	p := w.replicas[i].primary
	t := w.replicas[i].executed[k-1]
	number, members := p.Required()
	out := &packet{kind: streamOutput, epoch: p.Epoch(), k: k, stable: p.Stable(), number: number, members: members,
		turn: t}
	switch {
	case t.kind == orderstate.Abort && without(s6End):
		out.k = 0
	case !p.CanReply(sessionOf(j), k) && !without(r11Outputs):
		return
	case w.scope.Level == Stable && t.session != sessionOf(j) && p.Stable() < k && !without(s12):
		return // wait until entry k is stable: backups acknowledge it only to the client that sent it
	default:
		out.sealed = []orderstate.Announcement{seal(p.Multicast(sessionOf(j), 0, k, nil))}
	}
	if w.scope.Time > 0 {
		latest := w.replicas[i].ticked[j]
		until := w.leaseExpiry(i)
		if until <= w.record.now {
			return
		}
		out.tick = latest.number
		out.left = until - latest.at
	}
	w.logf("S%d sends C%d the output of entry %d", i+1, j+1, k)
	w.s(j).chat.flight = w.intern(out)
}

// receiveOutput delivers the output in transit to client j.
func (w *world) receiveOutput(j int8) {
	s := w.s(j)
	p := s.chat.flight
	s.chat.flight = nil
	w.learn(j, p)
	s.state.Require(p.epoch, p.number, p.members)
	late := !w.leaseValid(s, p)
	if late && !w.confirmLate(j, p) {
		w.logf("C%d drops the output: the primary lease has expired", j+1)
		w.reopenStream(j) // the new stream resends the output
		return
	}
	needsBackups := late || w.scope.Level == Stable
	s.chat.waiting = output{
		orderstate.Reply{Epoch: p.epoch, OrderNum: p.k, Number: p.number, Stable: needsBackups}, p.turn,
	}
	w.acceptReplies(j)
}

// acceptOutput accepts a waiting output under the same conditions as a reply.
func (w *world) acceptOutput(j int8) {
	s := w.s(j)
	o := s.chat.waiting
	if o.reply.Epoch == 0 {
		return
	}
	switch d := s.state.Accept(o.reply); d {
	case orderstate.Accept:
		w.logf("C%d accepts the output of entry %d", j+1, o.reply.OrderNum)
		w.checkAccepted(j, o.reply)
		if w.scope.Time > 0 && o.reply.Epoch < w.record.expiredBelow && !o.reply.Stable {
			w.fail("C%d accepted an output of epoch %d after its lease expired", j+1,
				o.reply.Epoch)
		}
		s.chat.accepted = append(s.chat.accepted, o)
		s.chat.waiting = output{}
	case orderstate.Drop:
		s.chat.waiting = output{}
	}
}

// checkOutputsPreserved checks that the outputs accepted by client j are a prefix of primary i's.
func (w *world) checkOutputsPreserved(i, j int8) {
	accepted := w.sources[j].chat.accepted
	if len(accepted) == 0 {
		return
	}
	r := w.replicas[i]
	turns, _ := r.outputs(j)
	for n, o := range accepted {
		if n >= len(turns) || r.executed[turns[n]-1] != o.turn {
			w.fail("silent loss: C%d accepted the output of entry %d in epoch %d, but epoch %d "+
				"dropped it", j+1, o.reply.OrderNum, o.reply.Epoch, r.primary.Epoch())
		}
	}
}

// checkOutputsAgree checks that two replicas at the same entry have produced the same outputs.
func (w *world) checkOutputsAgree(n, i int8) {
	for j := range int8(w.scope.Sources) {
		one, _ := w.replicas[n].outputs(j)
		if other, _ := w.replicas[i].outputs(j); !slices.Equal(one, other) {
			w.fail("disagreement: outputs for C%d differ: S%d has %v, S%d has %v", j+1, n+1, one, i+1, other)
		}
	}
}

// checkInputOrder checks that replica i executed each client's inputs in order and without gaps.
func (w *world) checkInputOrder(i int8) {
	var last [maxSources]seqNum
	for _, t := range w.replicas[i].executed {
		if t.kind != orderstate.Request {
			continue
		}
		if j := sourceOf(t.session); t.seqNum == last[j]+1 {
			last[j]++
		} else {
			w.fail("S%d executed input c%d.%d directly after c%d.%d", i+1, t.session, t.seqNum, t.session, last[j])
		}
	}
}

// enabledControl appends the control entries that primary i may order. A barrier requires that no
// handler is running, because the model cannot resume handlers.
func (w *world) enabledControl(i int8, as []action) []action {
	left := &w.record.left
	if r := w.replicas[i]; left.Aborts+left.Barriers == 0 || r.primary == nil || !w.isServing(i) {
		return as
	}
	quiet := true
	for j := range int8(w.scope.Sources) {
		if _, running := w.replicas[i].outputs(j); running {
			quiet = false
			if left.Aborts > 0 {
				as = append(as, action{do: abortStream, x: i, y: j, optional: true})
			}
		}
	}
	if quiet && left.Barriers > 0 {
		as = append(as, action{do: orderBarrier, x: i, optional: true})
	}
	return as
}

// orderControl orders a stream abort or a checkpoint barrier.
func (w *world) orderControl(a action) {
	r := w.r(a.x)
	left := &w.g().left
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

// atBarrier reports whether the donor may take a snapshot: with streams, only at a barrier.
func (w *world) atBarrier(donor *replica) bool {
	n := len(donor.executed)
	return !w.scope.Chat || n > 0 && donor.executed[n-1].kind == orderstate.Barrier || without(s15)
}

// leaseDuration is the primary lease in scopes with Time. The model has no clock drift.
const leaseDuration = 2

// tick holds the number and arrival time of a client's latest lease-timing message. The primary
// reports its remaining lease relative to that arrival.
type tick struct{ number, at uint8 }

// leaseExpiry returns the end of the lease of replica i, assuming continuous renewal until deposed.
func (w *world) leaseExpiry(i int8) uint8 {
	if w.record.primary == i {
		return w.record.now + leaseDuration
	}
	return w.record.elected + leaseDuration
}

// advanceTime advances the clock. Older leases expire leaseDuration after an election.
func (w *world) advanceTime() {
	g := w.g()
	g.now++
	if g.epoch > 1 && g.now >= g.elected+leaseDuration {
		g.expiredBelow = g.epoch
	}
}

// sendTick sends the primary a numbered message, from which client j measures the primary's lease.
func (w *world) sendTick(j int8) {
	s := w.s(j)
	if n := len(s.chat.ticks); without(s11Numbered) {
		s.chat.ticks = s.chat.ticks[:n-1]
	}
	s.chat.ticks = append(s.chat.ticks, w.record.now)
	w.send(node(j), s.primaryID, &packet{kind: clockTick, tick: uint8(len(s.chat.ticks))})
}

// reopenStream reopens the stream of client j and drops the output in transit. With Scope.Time, the
// opening request also serves as a lease-timing message (see sendTick).
func (w *world) reopenStream(j int8) {
	s := w.s(j)
	s.chat.flight = nil
	if w.scope.Time == 0 || !w.alive(s.primaryID) {
		return
	}
	s.chat.ticks = append(s.chat.ticks, w.record.now)
	w.r(s.primaryID).ticked[j] = tick{uint8(len(s.chat.ticks)), w.record.now}
}

// leaseValid reports whether output p arrived within its primary's lease. In scopes without Time,
// lease expiry is a global event, as it is for replies.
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
