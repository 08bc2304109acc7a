package modelcheck

import (
	"errors"
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
)

// issue starts the next call of client j.
func (w *world) issue(j int8) {
	s := w.s(j)
	id := orderstate.MessageID{Session: sessionOf(j), SeqNum: seqNum(len(s.calls) + 1)}
	mark := s.answered()
	m := message{MessageID: id, AnsweredUpTo: mark,
		Digest: uint64(id.Session)<<16 | uint64(id.SeqNum)<<8 | uint64(mark)}
	w.issueAs(j, m)
}

// issueAs sends m to all replicas, or only to the primary if the client uses the relay.
func (w *world) issueAs(j int8, m message) {
	s := w.s(j)
	s.calls = append(s.calls, call{message: m})
	for i := range int8(w.scope.Replicas) {
		if i != s.primaryID && w.alive(i) && !w.partitioned(i, node(j)) && !w.usesRelay(j) {
			w.send(node(j), i, &packet{kind: frame, list: []message{m}, sealed: w.reflect(s, i)})
		}
	}
	w.request(j, len(s.calls)-1)
	if without(fig8Stays) {
		deleteSent(s.state)
	}
}

// usesRelay reports whether client j relies on the primary to relay its requests to the backups.
func (w *world) usesRelay(j int8) bool { return int(j) < w.scope.Relayed }

// relayedMessages returns the requests among the given entries that primary i must relay.
func (w *world) relayedMessages(i int8, order run) (list []message) {
	for _, o := range order.Entries {
		if o.Kind != orderstate.Request || o.HasOutcome || !w.usesRelay(sourceOf(o.Session)) || without(r17) {
			continue
		}
		if m, ok := w.replicas[i].history().Lookup(o.Message()); ok {
			list = append(list, m)
		}
	}
	return list
}

// messagesToResend returns the messages that client j sends to a takeover or on a new stream.
func (w *world) messagesToResend(j int8) []message {
	if w.usesRelay(j) && without(r17Asked) {
		return nil
	}
	return w.sources[j].messages()
}

// reflect returns the order entries that client s has received from the primary and not yet
// forwarded to the given replica, and marks them as forwarded (FIG. 8).
func (w *world) reflect(s *source, to int8) []orderstate.Announcement {
	list, now := s.state.Multicast(s.reflected[to])
	s.reflected[to] = now
	return list
}

// request sends call i of client j to the client's current primary.
func (w *world) request(j int8, i int) {
	s := w.s(j)
	c := &s.calls[i]
	c.flight = nil
	c.waiting = orderstate.Reply{}
	c.to = s.primaryID
	if !w.alive(s.primaryID) || w.partitioned(s.primaryID, node(j)) {
		return // retried in the next epoch or after reconnecting
	}
	c.flight = w.intern(&packet{kind: request, epoch: s.state.Epoch(), k: w.reportedHeld(j),
		list: []message{c.message}, sealed: w.reflect(s, s.primaryID)})
}

// retry resends all incomplete calls of client j.
func (w *world) retry(j int8) {
	for i, c := range w.sources[j].calls {
		if !c.done {
			w.request(j, i)
		}
	}
	if w.sources[j].read.asked {
		w.requestRead(j)
	}
	w.reopenStream(j)
}

// serve orders and executes a request at the primary, and queues its reply (FIG. 7 to 9).
func (w *world) serve(j int8, i int) {
	c := &w.s(j).calls[i]
	p := c.flight
	to := c.to
	c.flight = nil
	r := w.r(to)
	if r.primary == nil || r.primary.Epoch() != p.epoch {
		w.fail("S%d received a request for epoch %d, of which it is not the primary", to+1, p.epoch)
		return
	}
	envelopes := make([]orderstate.Envelope, len(p.sealed))
	for n, a := range p.sealed {
		envelopes[n] = a.Envelope
	}
	r.primary.Receive(sessionOf(j), p.k, envelopes)
	m := p.list[0]
	o, v, changes := w.order(to, m)
	switch v {
	case orderstate.Fresh:
		r.executed = append(r.executed, w.executeTurn(newTurn(orderstate.Ordered{OrderInfo: o})))
		w.logf("S%d orders %s as %d, and executes it", to+1, formatID(m.MessageID), o.OrderNum)
	case orderstate.Duplicate:
		o.OrderNum = r.turnOf(m.MessageID)
		w.logf("S%d has executed %s as %d", to+1, formatID(m.MessageID), o.OrderNum)
	default:
		if c.done { // ignore a late request for a call that has already timed out
			return
		}
		if w.isReplaced(j) {
			// the caller is a deposed primary whose successor has moved on
			c.done = true
			c.effect.result = rejected
			return
		}
		w.fail("S%d classified pending call %s as %v", to+1, formatID(m.MessageID), v)
		return
	}
	if logged, ok := r.primary.History().Lookup(m.MessageID); ok { // it may have an outcome
		m = logged
	}
	for _, backup := range r.primary.DetachedAt(m.Session) { // relay to backups that the client cannot reach
		w.send(to, replicaNumber(backup), &packet{kind: push, epoch: p.epoch, list: []message{m}})
	}
	if changes.Push {
		w.null(to)
	}
	if w.awaitsEffect(r) {
		w.multicast(to, r.primary.Push(r.primary.Stable()), []message{m})
	}
	if w.hasEffect(r.executed[o.OrderNum-1]) {
		o.OrderNum++ // the reply must also wait for the next entry, the side effect's result
	}
	r.replies = append(r.replies, pendingReply{j, m.SeqNum, o.OrderNum, p.k})
	w.sendReplies(to)
}

// clock returns a timestamp for primary i that differs between epochs.
func (w *world) clock(i int8) int64 {
	p := w.replicas[i].primary
	return int64(p.Epoch())*1000 + int64(p.Last())
}

// turnOf is the orderNum at which a replica executed a message.
func (r *replica) turnOf(id orderstate.MessageID) orderNum {
	return orderNum(slices.IndexFunc(r.executed, func(t turn) bool {
		return t.kind == orderstate.Request && t.session == id.Session && t.seqNum == id.SeqNum
	}) + 1)
}

// sendReplies sends the pending replies that are no longer blocked (FIG. 8). It drops those
// whose RPC has ended.
func (w *world) sendReplies(i int8) {
	canReply := func(o pendingReply) bool {
		p := w.replicas[i].primary
		if w.hasQuorum(i, o.orderNum) {
			return true
		}
		return o.orderNum <= p.Last() && p.CanReply(sessionOf(o.source), o.orderNum) && w.isDurable(i, o.orderNum)
	}
	if !slices.ContainsFunc(w.replicas[i].replies, canReply) {
		return
	}
	r := w.r(i)
	p := r.primary
	r.replies = slices.DeleteFunc(r.replies, func(o pendingReply) bool {
		if !canReply(o) {
			return false
		}
		if !w.alive(node(o.source)) {
			return true
		}
		s := w.s(o.source)
		c := &s.calls[o.seqNum-1]
		if c.flight != nil || c.done || c.to != i || c.waiting.Epoch != 0 {
			return true
		}
		number, members := p.Required()
		if without(r2Sent) {
			o.held = max(o.held, r.sent[o.source])
			r.sent[o.source] = max(o.held, o.orderNum)
		}
		run := w.trim(i, o, p.Multicast(sessionOf(o.source), o.held, o.orderNum, nil))
		c.flight = w.intern(&packet{
			kind: reply, epoch: p.Epoch(), k: o.orderNum, stable: p.Stable(), number: number, members: members,
			sealed: []orderstate.Announcement{seal(run)}, turn: w.dependsOn(r, o),
			hasQuorum: w.hasQuorum(i, o.orderNum),
		})
		w.checkPiggyback(i, o, run)
		w.logf("S%d replies to %s with %s", i+1,
			formatID(orderstate.MessageID{Session: sessionOf(o.source), SeqNum: o.seqNum}), formatRun(run))
		return true
	})
}

// trim returns the entries that fit in a reply header, and sends the rest on the session stream.
func (w *world) trim(i int8, o pendingReply, r run) run {
	p := w.replicas[i].primary
	n := w.scope.Header
	if n == 0 || r.Count <= n {
		return r
	}
	rest := p.Multicast(sessionOf(o.source), r.First-1, r.Last()-orderNum(n), nil)
	w.send(i, node(o.source), &packet{kind: push, epoch: p.Epoch(), sealed: []orderstate.Announcement{seal(rest)}})
	return p.Multicast(sessionOf(o.source), rest.Last(), r.Last(), nil)
}

// receiveReply delivers the reply to call i of client j (FIG. 9).
func (w *world) receiveReply(j int8, i int) {
	s := w.s(j)
	c := &s.calls[i]
	p := c.flight
	c.flight = nil
	if c.done { // the call timed out
		return
	}
	if w.scope.Chat && without(s7) {
		c.done = true
		c.epoch = p.epoch
		c.orderNum = p.k
		return
	}
	w.learn(j, p)
	s.state.Require(p.epoch, p.number, p.members)
	if w.scope.Header == 0 && !w.isGroupClient(j) && p.epoch == s.state.Epoch() && s.state.HeldUpTo() < p.k {
		w.fail("reply to %s depends on entry %d, but C%d holds the order only up to %d", formatID(c.message.MessageID),
			p.k, j+1, s.state.HeldUpTo())
	}
	if p.epoch < w.record.expiredBelow && !without(r10) && !w.confirmLate(j, p) {
		w.logf("C%d drops the reply to %s: the primary lease has expired", j+1, formatID(c.message.MessageID))
		return
	}
	c.waiting = orderstate.Reply{Epoch: p.epoch, OrderNum: p.k, Number: p.number,
		Stable: w.stableIn(p.epoch) || w.isForwarding(j) || w.isGroupClient(j) && !without(n2Stable)}
	c.effect = p.turn
	w.acceptReplies(j)
}

// confirmLate reports whether client j may accept reply p after its lease, because the backups hold
// its entry. It checks that no successor has omitted that entry. The real client keeps a late reply
// until then, which the model covers by delivering p later.
func (w *world) confirmLate(j int8, p *packet) bool {
	late := orderstate.Reply{Epoch: p.epoch, OrderNum: p.k, Number: p.number, Stable: true}
	if w.s(j).state.Clone().Accept(late) != orderstate.Accept {
		return false
	}

	for i := range int8(w.scope.Replicas) {
		next := w.replicas[i].primary
		if next != nil && next.Epoch() > p.epoch && next.First() <= p.k {
			w.fail("C%d accepts a late reply at entry %d, which epoch %d has omitted", j+1, p.k, next.Epoch())
		}
	}
	return true
}

// learn passes the announcements and the stable point in p to client j.
func (w *world) learn(j int8, p *packet) {
	s := w.s(j)
	for _, a := range p.sealed {
		if err := s.state.Receive(a); err != nil {
			w.fail("C%d: %w", j+1, err)
		}
	}
	s.state.LearnStable(p.epoch, p.stable)
	if p.hasQuorum {
		s.state.LearnQuorum(p.epoch, p.k)
	}
}

// acceptReplies completes the calls whose replies client j can now accept.
func (w *world) acceptReplies(j int8) {
	s := w.s(j)
	for i := range s.calls {
		c := &s.calls[i]
		if c.waiting.Epoch == 0 {
			continue
		}
		d := s.state.Accept(c.waiting)
		w.logf("C%d: %v the reply to %s", j+1, d, formatID(c.message.MessageID))
		switch d {
		case orderstate.Accept:
			w.checkAccepted(j, c.waiting)
			w.observeEffect(c.effect)
			c.done = true
			c.epoch = c.waiting.Epoch
			c.orderNum = c.waiting.OrderNum
			w.sendReplyEarly(j, i)
			c.waiting = orderstate.Reply{}
			if w.scope.Reads > 0 {
				w.g().accepted = max(w.record.accepted, c.orderNum)
			}
		case orderstate.Drop:
			c.waiting = orderstate.Reply{}
		}
	}
	w.acceptRead(j)
	w.acceptOutput(j)
}

// ask fetches the entries that client j needs before it can accept a reply.
func (w *world) ask(j int8) {
	s := w.s(j)
	r := w.replicas[s.primaryID]
	p := r.primary
	held := s.state.HeldUpTo()
	if without(r2Sent) {
		held = max(held, r.sent[j])
	}
	w.learn(j, &packet{epoch: p.Epoch(), stable: p.Stable(),
		sealed: []orderstate.Announcement{seal(p.Multicast(sessionOf(j), held, p.Last(), nil))}})
	w.acceptReplies(j)
}

// needsOrder reports whether client j is missing entries for a reply and can reach the primary.
func (w *world) needsOrder(j int8) bool {
	s := w.sources[j]
	r := w.replicas[s.primaryID]
	held := s.state.HeldUpTo()
	return s.ready && r.status == up && r.primary != nil && r.primary.Epoch() == s.state.Epoch() &&
		!w.partitioned(s.primaryID, node(j)) &&
		(s.read.waiting.OrderNum > held || s.chat.waiting.reply.OrderNum > held ||
			slices.ContainsFunc(s.calls, func(c call) bool {
				return c.waiting.Epoch != 0 && c.waiting.OrderNum > held
			}))
}

// null sends the unsent order entries of primary i to its backups (FIG. 7's null message).
func (w *world) null(i int8) {
	r := w.r(i)
	order := r.primary.Null()
	w.logf("S%d sends order entries %s to its backups", i+1, formatRun(order))
	w.multicast(i, order, append(w.relayedMessages(i, order), w.outcomes(i, order)...))
}

// multicast sends entries and messages to the required set.
func (w *world) multicast(i int8, order run, list []message) {
	p := w.replicas[i].primary
	_, members := p.Required()
	for _, m := range members {
		w.send(i, replicaNumber(m),
			&packet{kind: push, epoch: p.Epoch(), stable: p.Stable(), runs: []run{order}, list: list})
	}
}

// replicate delivers entries and messages to a backup or takeover (FIG. 10).
func (w *world) replicate(i int8, rs []run, list []message) {
	r := w.r(i)
	f := r.asBackup()
	if f == nil {
		return
	}
	for range 2 { // the first pass may open sessions that other messages need
		for _, m := range list {
			f.AddMessage(m)
		}
	}
	for _, order := range rs {
		w.receive(i, order)
	}
	for _, m := range list {
		f.AddMessage(m)
	}
	if !w.isPassive(i) {
		w.execute(r, f)
	}
}

// receive delivers order entries, and checks that those from an older epoch change nothing.
func (w *world) receive(i int8, order run) {
	r := w.r(i)
	f := r.asBackup()
	var before []byte
	old := order.Epoch < f.Epoch()
	if old {
		before = r.appendTo(nil)
	}
	_, err := f.Receive(order)
	w.checkBackupError(i, err)
	if old && string(before) != string(r.appendTo(nil)) {
		w.fail("not fenced: S%d is in epoch %d, but accepted %s", i+1, f.Epoch(), formatRun(order))
	}
}

// checkBackupError logs err, or reports a violation if an in-sync replica has diverged.
func (w *world) checkBackupError(i int8, err error) {
	if errors.As(err, new(*orderstate.UnstableError)) && w.record.restored {
		w.logf("S%d rejects the epoch: %v", i+1, err)
		return
	}
	d := (*orderstate.DivergedError)(nil)
	if errors.As(err, &d) && w.inSync(i) {
		w.fail("in-sync replica S%d diverged: %w", i+1, err)
	} else if err != nil {
		w.logf("S%d: %v", i+1, err)
	}
}

// execute runs on r all entries that are ready: those in a backup's log, or those that a new
// primary has inherited from earlier epochs.
func (w *world) execute(r *replica, messageOrder interface {
	Next() (orderstate.Ordered, message, bool)
}) {
	for o, m, ok := messageOrder.Next(); ok; o, m, ok = messageOrder.Next() {
		if o.Kind.HasMessage() && m.Digest != o.Digest {
			w.fail("disagreement: the message executed for %v has the wrong digest", o)
		}
		w.checkEffectOrder(r, o)
		r.executed = append(r.executed, w.executeTurn(newTurn(o)))
	}
}

// acknowledge reports new progress of backup i to the primary and, at Stable, to the clients.
func (w *world) acknowledge(i int8) {
	r := w.replicas[i]
	if r.status != up || r.backup == nil {
		return
	}
	e, k, ok := r.backup.Acknowledgement()
	if before, now := r.acked, (acked{e, k}); ok && now != before {
		w.r(i).acked = now
		w.acknowledgeTo(i, r.primaryID)
		for j := range int8(w.scope.Sources) {
			if (w.stableIn(e) || w.isGroupClient(j)) && (!w.scope.Chat || e != before.epoch || r.hasNew(j, before.k)) {
				w.acknowledgeTo(i, node(j))
			}
		}
	}
}

// hasNew reports whether r's log has a request of client j after order number k. Only then does a
// backup send that client an acknowledgement: it cannot know which other clients an entry affects
// until it executes the entry.
func (r *replica) hasNew(j int8, k orderNum) bool {
	return slices.ContainsFunc(r.history().Above(k), func(o orderstate.Ordered) bool {
		return o.Session == sessionOf(j)
	})
}

func (w *world) acknowledgeTo(i, to int8) {
	if e, k, ok := w.replicas[i].asBackup().Acknowledgement(); ok && i != to {
		w.send(i, to, &packet{kind: ack, epoch: e, k: k})
	}
}

// receiveAck delivers an acknowledgement to primary i.
func (w *world) receiveAck(i, from int8, p *packet) {
	r := w.r(i)
	if r.primary == nil {
		return
	}
	if _, err := r.primary.Acknowledge(replicaName(from), p.epoch, p.k); err != nil {
		w.fail("S%d: %w", i+1, err)
	}
	w.advance(i)
}

// advance lets primary i start serving and send pending replies, if it now can. It is called when
// the stable point or the set of replicas that must acknowledge entries changes.
func (w *world) advance(i int8) {
	w.startServing(i)
	w.sendReplies(i)
}

// isForwarding reports whether client j is a replica's session for stock clients.
func (w *world) isForwarding(j int8) bool { return w.scope.Forwarding && j == 0 }
