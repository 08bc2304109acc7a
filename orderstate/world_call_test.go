package orderstate

import (
	"fmt"
	"maps"
	"slices"
)

// call sends a new request from a client to all replicas (FIG. 6).
func (w *world) call(name, label, _ string) error {
	s := w.sources[name]
	if s == nil || s.dead || s.sessionErr != nil {
		return fmt.Errorf("%w: call: %s is not a live client", errWorld, name)
	}
	m := message(s.session, SeqNum(len(s.calls)+1), s.answered())
	w.names[m.MessageID] = label
	s.calls = append(s.calls, &call{message: m})
	w.issue(s, m)
	return nil
}

// answered returns the sequence number up to which all of the client's calls are complete.
func (s *source) answered() SeqNum {
	for i, c := range s.calls {
		if !c.done {
			return SeqNum(i)
		}
	}
	return SeqNum(len(s.calls))
}

// issue sends m to every replica, with the order entries that the client has not yet forwarded to
// that replica (FIG. 8).
func (w *world) issue(s *source, m Message) {
	for _, name := range sorted(maps.Keys(w.replicas)) {
		r := w.replicas[name]
		list, now := s.state.Multicast(s.reflected[name])
		s.reflected[name] = now
		epoch := s.state.Epoch()
		held := s.state.HeldUpTo()
		what := "with " + w.announcements(list)
		if len(list) == 0 {
			what = "alone"
		}
		w.send(s.name, string(name), w.names[m.MessageID]+" "+what, func() bool {
			if r.primary == nil {
				return w.frame(r, m, list)
			}
			return w.request(r, s, m, epoch, held, list)
		})
	}
}

// request orders and executes a request at the primary (FIG. 9 and 7).
func (w *world) request(r *replica, s *source, m Message, epoch Epoch, held OrderNum, list []Announcement) bool {
	p := r.primary
	if epoch != p.Epoch() {
		w.logf("%s rejects %s of epoch %d", r.name, w.names[m.MessageID], epoch)
		return true
	}
	if !p.ReadyToServe() {
		w.logf("%s delays %s: not serving yet", r.name, w.names[m.MessageID])
		return false
	}
	envelopes := make([]Envelope, len(list))
	for i, a := range list {
		envelopes[i] = a.Envelope
	}
	p.Receive(s.session, held, envelopes)
	o, v, changes := p.Order(m, w.tick())
	switch v {
	case Fresh:
		w.logf("%s orders %s as %d, and executes it", r.name, w.names[m.MessageID], o.OrderNum)
		w.executeOne(r, Ordered{OrderInfo: o})
	case Duplicate:
		o.OrderNum = r.turnOf(w.label(Ordered{OrderInfo: OrderInfo{Session: m.Session, SeqNum: m.SeqNum}}))
		w.logf("%s has executed %s as %d", r.name, w.names[m.MessageID], o.OrderNum)
	default:
		w.logf("%s rejects %s: %v", r.name, w.names[m.MessageID], v)
		return true
	}
	r.replies = append(r.replies, pendingReply{s, m.MessageID, o.OrderNum, held})
	if changes.Push {
		w.nullFrom(r)
	}
	return true
}

// turnOf is the orderNum at which a replica executed a message.
func (r *replica) turnOf(what string) OrderNum {
	i := slices.IndexFunc(r.executed, func(e execution) bool { return e.what == what })
	return OrderNum(i + 1)
}

func (w *world) label(o Ordered) string {
	if o.Kind == Request {
		return o.Message().String()
	}
	return o.OrderInfo.String()
}

func (w *world) executeOne(r *replica, o Ordered) {
	r.executed = append(r.executed, execution{w.label(o), o.Time, o.First})
}

// execute runs all entries that are ready at r.
func (w *world) execute(r *replica) {
	if r.backup != nil && r.backup.Started() && !r.passive {
		w.executeAll(r, r.backup)
	}
	if r.backup == nil { // the initial primary
		for _, o := range r.primary.h.Above(OrderNum(len(r.executed))) {
			w.executeOne(r, o)
		}
	}
}

func (w *world) executeAll(r *replica, messageOrder interface {
	Next() (Ordered, Message, bool)
}) {
	for o, m, ok := messageOrder.Next(); ok; o, m, ok = messageOrder.Next() {
		if o.Kind == Request && m.Digest != o.Digest {
			panic("executed message does not match the ordered digest")
		}
		w.logf("%s executes %s as %d", r.name, w.name(o.OrderInfo), o.OrderNum)
		w.executeOne(r, o)
	}
}

// frame delivers a message and reflected announcements to a backup (FIG. 10).
func (w *world) frame(r *replica, m Message, list []Announcement) bool {
	if held, _ := r.backup.AddMessage(m); !held {
		w.logf("%s discards %s", r.name, w.names[m.MessageID])
	}
	for _, a := range list {
		w.deliverRun(r, w.unseal(a))
	}
	w.execute(r)
	return true
}

func (w *world) deliverRun(r *replica, run Run) {
	before := r.backup.AppendTo(nil)
	var err error
	if r.takeover != nil {
		_, err = r.takeover.Receive(run)
	} else {
		_, err = r.backup.Receive(run)
	}
	if err != nil {
		w.logf("%s: %v", r.name, err)
	}
	if run.Epoch < r.backup.Epoch() && string(before) != string(r.backup.AppendTo(nil)) {
		panic("backup accepted a run from an older epoch")
	}
}

// reply sends a pending reply (FIG. 8), which the client processes on delivery (FIG. 9).
func (w *world) reply(name, label, _ string) error {
	r := w.replicas[Replica(name)]
	if r == nil || r.dead || r.primary == nil {
		return fmt.Errorf("%w: reply: %s is not a live primary", errWorld, name)
	}
	i := slices.IndexFunc(r.replies, func(o pendingReply) bool { return w.names[o.id] == label })
	if i < 0 {
		return fmt.Errorf("%w: %s has no pending reply to %s", errWorld, name, label)
	}
	o := r.replies[i]
	if !r.primary.CanReply(o.id.Session, o.orderNum) && r.primary.Attached(o.id.Session) {
		w.logf("%s delays the reply to %s: an effect result is not stable", name, label)
		return nil
	}
	if !r.primary.CanReply(o.id.Session, o.orderNum) {
		w.logf("%s delays the reply to %s: %v detached %s", name, label, r.primary.DetachedAt(o.id.Session), o.to.name)
		return nil
	}
	r.replies = slices.Delete(r.replies, i, i+1)
	p := r.primary
	run := p.Multicast(o.id.Session, o.held, o.orderNum, nil)
	a := w.seal(run)
	number, members := p.Required()
	reply := Reply{Epoch: p.Epoch(), OrderNum: o.orderNum, Number: number, Stable: w.level == "stable"}
	stable := p.Stable()
	w.logf("%s replies to %s with %s", name, label, w.run(run))
	w.send(name, o.to.name, "reply to "+label, func() bool {
		w.deliverToSource(o.to, a, stable)
		o.to.state.Require(reply.Epoch, number, members)
		c := o.to.calls[o.id.SeqNum-1]
		if reply.Epoch < o.to.at {
			w.logf("%s drops the reply to %s: the primary lease has expired", o.to.name, label)
			return true
		}
		if !slices.Contains(c.replies, reply) {
			c.replies = append(c.replies, reply)
		}
		w.deliverReplies(o.to)
		return true
	})
	return nil
}

func (w *world) deliverToSource(s *source, a Announcement, stable OrderNum) {
	before := s.state.AppendTo(nil)
	if err := s.state.Receive(a); err != nil {
		w.end(s, err)
	}
	s.state.LearnStable(a.Epoch, stable)
	if a.Epoch < s.state.Epoch() && string(before) != string(s.state.AppendTo(nil)) {
		panic("client accepted a run from an older epoch")
	}
}

func (w *world) end(s *source, err error) {
	w.logf("%s fails: %v", s.name, err)
	s.sessionErr = err
}

// deliverReplies completes the calls whose replies the client can now accept.
func (w *world) deliverReplies(s *source) {
	for _, c := range s.calls {
		label := w.names[c.message.MessageID]
		c.replies = slices.DeleteFunc(c.replies, func(r Reply) bool {
			if c.done {
				return true
			}
			d := s.state.Accept(r)
			if d == Accept {
				c.done = true
				s.accepted = append(s.accepted, accepted{r.Epoch, r.OrderNum, c.message.MessageID})
				w.checkAccepted(s, r)
			}
			w.logf("%s: %v the reply to %s", s.name, d, label)
			return d != Wait
		})
	}
}

// null sends the unsent order entries to the backups, without requests (FIG. 7's null message).
func (w *world) null(name, _, _ string) error {
	r := w.replicas[Replica(name)]
	if r == nil || r.dead || r.primary == nil {
		return fmt.Errorf("%w: null: %s is not a live primary", errWorld, name)
	}
	w.nullFrom(r)
	return nil
}

func (w *world) nullFrom(r *replica) {
	run := r.primary.Null()
	w.logf("%s multicasts a null message with %s", r.name, w.run(run))
	w.toBackups(r, "null "+w.run(run), run, nil)
}

// push sends the unstable entries and all messages to the backups, as the primary does when a
// backup reconnects or a client disconnects.
func (w *world) push(name, _, _ string) error {
	r := w.replicas[Replica(name)]
	if r == nil || r.dead || r.primary == nil {
		return fmt.Errorf("%w: push: %s is not a live primary", errWorld, name)
	}
	w.toBackups(r, "push", r.primary.Push(r.primary.Stable()), slices.Collect(maps.Values(r.primary.h.messages.held)))
	return nil
}

func (w *world) toBackups(r *replica, label string, run Run, messages []Message) {
	p := r.primary
	epoch := r.primary.Epoch()
	stable := r.primary.Stable()
	_, members := p.Required()
	for _, m := range members {
		b := w.replicas[m]
		w.send(string(r.name), string(m), label, func() bool {
			if b.backup == nil || b.primary != nil {
				return true
			}
			for _, m := range messages {
				b.backup.AddMessage(m)
			}
			w.deliverRun(b, run)
			w.execute(b)
			w.stable(b, epoch, stable)
			return true
		})
	}
}

func (w *world) stable(r *replica, epoch Epoch, stable OrderNum) {
	if r.backup != nil {
		r.backup.LearnStable(epoch, stable)
	}
}

// nested sends a request to another group, with the order that it depends on (¶28, ¶73).
func (w *world) nested(name, label, to string) error {
	r := w.replicas[Replica(name)]
	s := w.sources[to]
	if r == nil || s == nil || r.primary == nil {
		return fmt.Errorf("%w: nested: %s is not a primary, or %s is not a client", errWorld, name, to)
	}
	run := r.primary.Multicast(s.session, s.state.HeldUpTo(), r.primary.Last(), nil)
	a := w.seal(run)
	stable := r.primary.Stable()
	w.logf("%s sends %s to %s with %s", name, label, to, w.run(run))
	w.send(name, to, label, func() bool {
		w.deliverToSource(s, a, stable)
		w.logf("%s executes %s", to, label)
		return true
	})
	return nil
}

// reflect makes a client forward its order entries to every replica, on a message that gets no log
// entry itself, such as a read or the reply to a nested call.
func (w *world) reflect(name, label, _ string) error {
	s := w.sources[name]
	if s == nil {
		return fmt.Errorf("%w: reflect: unknown client %s", errWorld, name)
	}
	for _, to := range sorted(maps.Keys(w.replicas)) {
		r := w.replicas[to]
		list, now := s.state.Multicast(s.reflected[to])
		s.reflected[to] = now
		w.send(name, string(to), label+" with "+w.announcements(list), func() bool {
			for _, a := range list {
				if r.primary == nil {
					w.deliverRun(r, w.unseal(a))
				} else {
					r.primary.Receive(s.session, 0, []Envelope{a.Envelope})
				}
			}
			w.execute(r)
			return true
		})
	}
	return nil
}

// ack sends a backup's acknowledgement to the primary and the clients.
func (w *world) ack(name, _, _ string) error {
	r := w.replicas[Replica(name)]
	if r == nil || r.dead || r.backup == nil || r.primary != nil {
		return fmt.Errorf("%w: ack: %s is not a live backup", errWorld, name)
	}
	epoch, k, ok := r.backup.Acknowledgement()
	if !ok {
		w.logf("%s acknowledges nothing", name)
		return nil
	}
	w.logf("%s acknowledges %d", name, k)
	for _, to := range sorted(maps.Keys(w.replicas)) {
		p := w.replicas[to]
		if p == r {
			continue
		}
		w.send(name, string(to), fmt.Sprint("ack ", k), func() bool {
			if p.primary == nil {
				return true
			}
			before := p.primary.Stable()
			if _, err := p.primary.Acknowledge(r.name, epoch, k); err != nil {
				panic(err)
			}
			if stable := p.primary.Stable(); stable > before {
				w.logf("%s: stable up to %d", p.name, stable)
			}
			return true
		})
	}
	for _, to := range sorted(maps.Keys(w.sources)) {
		s := w.sources[to]
		w.send(name, to, fmt.Sprint("ack ", k), func() bool {
			s.state.Acknowledge(r.name, epoch, k)
			w.deliverReplies(s)
			return true
		})
	}
	return nil
}

// fetch copies a backup's missing messages from any live process that has them (¶47).
func (w *world) fetch(name, _, _ string) error {
	r := w.replicas[Replica(name)]
	if r == nil || r.dead || r.backup == nil || r.primary != nil {
		return fmt.Errorf("%w: fetch: %s is not a live backup", errWorld, name)
	}
	for _, id := range r.backup.Missing(100) {
		from, m, ok := w.holder(r, id)
		if !ok {
			continue
		}
		if held, _ := r.backup.AddMessage(m); held {
			w.logf("%s fetches %s from %s", name, w.names[id], from)
		}
	}
	w.execute(r)
	return nil
}

func (w *world) holder(not *replica, id MessageID) (string, Message, bool) {
	for _, name := range sorted(maps.Keys(w.replicas)) {
		r := w.replicas[name]
		if r == not || r.dead {
			continue
		}
		if m, ok := r.history().Lookup(id); ok {
			return string(name), m, true
		}
	}
	for _, name := range sorted(maps.Keys(w.sources)) {
		if s := w.sources[name]; s.session == id.Session && !s.dead && id.SeqNum != 0 {
			return name, s.calls[id.SeqNum-1].message, true
		}
	}
	return "", Message{}, false
}

func (r *replica) history() *History {
	if r.primary != nil {
		return r.primary.h
	}
	return r.backup.h
}

// compact discards a replica's executed, stable entries.
func (w *world) compact(name, _, _ string) error {
	r := w.replicas[Replica(name)]
	if r == nil || r.dead {
		return fmt.Errorf("%w: compact: %s is not a live replica", errWorld, name)
	}
	if r.primary != nil {
		r.primary.Compact(OrderNum(len(r.executed)))
	} else {
		r.backup.Compact(OrderNum(len(r.executed)))
	}
	w.logf("%s has compacted up to %d", name, r.history().CompactedTo())
	return nil
}
