package orderstate

import (
	"errors"
	"fmt"
	"maps"
	"slices"
)

// valid checks the invariants H1 to H6 of History, for tests. early lists the messages that a
// backup holds for sessions that are not open yet, and is nil at a primary.
//
// In a session, expired is the order number of its end, or 0. Its client has finished the calls up
// to the sequence number answered; compactedMark is that number as of the last compacted entry.
// calls maps sequence numbers to order numbers, or to 0 if unordered.
func (h *History) valid(early map[Session][]SeqNum) error {
	errs := []error{h.epochs.valid()}
	add := func(ok bool, invariant, format string, args ...any) {
		errs = append(errs, check(ok, invariant, format, args...))
	}

	// The log: entries are consecutive, and their times never decrease.
	add(h.Last() >= h.compacted, "H1", "log ends at %d, before the compaction point %d", h.Last(), h.compacted)
	seen := map[MessageID]OrderNum{} // the entry of each ordered message
	ended := map[Session]OrderNum{}  // the Expire entry of each session
	for i, o := range h.order.all() {
		k := h.compacted + OrderNum(i) + 1
		add(o.OrderNum == k, "H1", "%v is stored at order number %d", o, k)
		errs = append(errs, o.check())
		if i > 0 {
			add(o.Time >= h.order.all()[i-1].Time, "H3", "time decreases at %v", o)
		}
		add(o.Time <= h.lastTime, "H3", "lastTime is %d, but %v has time %d", h.lastTime, o, o.Time)

		// Each entry lies within its session. Barriers and commands have none.
		s := h.sessions.known[o.Session]
		if o.Kind == Barrier {
			continue
		}
		if s == nil && o.Kind != Command {
			return fmt.Errorf("H4: %v has an unknown session", o)
		}
		add(ended[o.Session] == 0, "H4", "%v is after the end of its session", o)
		if o.Kind == Expire {
			ended[o.Session] = k
		}

		// Its message is held and is ordered only once. The session must list a request, to
		// recognize a retry.
		if !o.Kind.HasMessage() {
			continue
		}
		m, ok := h.messages.held[o.Message()]
		add(ok && m.Digest == o.Digest && m.MessageID == o.Message(), "H1", "%v does not match its message %v", o, m)
		add(seen[o.Message()] == 0, "H2", "%v is ordered at %d too", o, seen[o.Message()])
		seen[o.Message()] = k
		if o.Kind == Request {
			add(s.calls[o.SeqNum] == k || o.SeqNum <= s.compactedMark, "H2", "%v is indexed at %d", o,
				s.calls[o.SeqNum])
		}
	}
	add(h.compactedTime <= h.lastTime, "H3", "compactedTime %d is after lastTime %d", h.compactedTime, h.lastTime)

	// The sessions: each agrees with the log about its opening and its end.
	waiting := map[MessageID]bool{}
	for n, s := range h.sessions.known {
		add(s.number == n, "H6", "session %d is stored under key %d", s.number, n)
		add(OrderNum(n) <= h.Last(), "H4", "session %d is opened beyond %d", n, h.Last())
		add(s.expired == ended[n] && (s.expired == 0 || s.expired > h.compacted), "H5",
			"session %d: expired = %d, want %d", n, s.expired, ended[n])
		if s.expired == 0 {
			opened, _ := h.Opened(s.nonce)
			add(opened == n, "H6", "nonce %v belongs to sessions %d and %d", s.nonce, n, opened)
		}
		add(s.compactedMark <= s.answered, "H6", "session %d: compactedMark %d exceeds %d", n, s.compactedMark,
			s.answered)

		// Each call waits to be ordered, is in the log, or was compacted but may still be retried.
		for q, k := range s.calls {
			id := MessageID{n, q}
			switch {
			case k == 0:
				waiting[id] = true
				_, held := h.messages.held[id]
				add(held && q > s.answered && s.expired == 0, "H5", "unordered message %v is missing or obsolete", id)
			case k > h.compacted:
				add(seen[id] == k, "H2", "%v is indexed at %d, but logged at %d", id, k, seen[id])
			default:
				add(q > s.compactedMark, "H5", "%v should have been compacted", id)
			}
		}
	}
	open := h.sessions.numbers()
	add(h.OpenSessions() == len(open), "H5", "%d nonces for the open sessions %v", h.OpenSessions(), open)

	// Early messages wait only for an entry that the log has yet to reach.
	for n, qs := range early {
		add(h.sessions.open(n) == nil && OrderNum(n) > h.Last(), "H5", "session %d has leftover early messages", n)
		for _, q := range qs {
			add(!waiting[MessageID{n, q}], "H5", "duplicate early message %d/%d", n, q)
			waiting[MessageID{n, q}] = true
		}
	}

	// The messages: a message is held exactly if it is ordered or waiting. Nothing would free any
	// other.
	for id := range h.messages.held {
		add(seen[id] != 0 || waiting[id], "H5", "message %v has leaked", id)
	}
	errs = append(errs, h.messages.checkCounters(h.sessions.known, seen))
	for id := range waiting {
		_, held := h.messages.held[id]
		add(held, "H5", "unordered message %v is not held", id)
	}

	// Replaying the log from a snapshot at any point must reproduce the current state.
	for k := h.compacted; k <= h.Last() && errors.Join(errs...) == nil; k++ {
		errs = append(errs, h.checkReplay(k))
	}
	return errors.Join(errs...)
}

// checkCounters recomputes the message counters and compares them with the stored ones, for tests.
// ordered has the order number of each message in the log. Any other message is waiting to be
// ordered, and has the order number 0.
func (l *messageLog) checkCounters(sessions map[Session]*session, ordered map[MessageID]OrderNum) error {
	var waiting load
	logged := 0

	// Count into a scratch copy of each session, first the ordered calls that its client has not
	// finished.
	of := map[Session]*session{}
	for n, s := range sessions {
		of[n] = &session{}
		for q, k := range s.calls {
			if k != 0 && q > s.answered {
				of[n].ordered++
			}
		}
	}

	// Each held message is waiting or logged. One without a session counts only towards the totals.
	for id, m := range l.held {
		s := of[id.Session]
		if s == nil {
			s = &session{}
		}
		switch {
		case ordered[id] == 0:
			waiting.add(1, m.Size)
			s.waiting.add(1, m.Size)
		default:
			logged += m.Size
		}
	}

	errs := []error{check(waiting == l.waiting && logged == l.logged, "H5",
		"counted %+v waiting and %d bytes logged; stored %+v and %d", waiting, logged, l.waiting, l.logged)}
	for n, s := range sessions {
		c := of[n]
		errs = append(errs, check(c.waiting == s.waiting && c.ordered == s.ordered, "H5",
			"session %d: counted %+v waiting, %d ordered; stored %+v, %d", n, c.waiting, c.ordered,
			s.waiting, s.ordered))
	}
	return errors.Join(errs...)
}

// checkReplay checks that a snapshot at k plus the later entries reproduces h.
func (h *History) checkReplay(k OrderNum) error {
	c, err := NewHistory(k, h.TimeAt(k), h.epochs.starts, h.SessionStates(k))
	if err != nil {
		return fmt.Errorf("H6: %w", err)
	}
	for _, o := range h.Above(k) {
		if err := c.restoreEntry(o, h.messages.held[o.Message()]); err != nil {
			return fmt.Errorf("H6: replay from %d: %w", k, err)
		}
	}

	if c.lastTime != h.lastTime {
		return fmt.Errorf("H6: replay from %d: lastTime = %d, want %d", k, c.lastTime, h.lastTime)
	}
	equal := slices.EqualFunc(c.SessionStates(c.Last()), h.SessionStates(h.Last()), func(a, b SessionState) bool {
		return a.Session == b.Session && a.Nonce == b.Nonce && a.AnsweredUpTo == b.AnsweredUpTo &&
			maps.Equal(a.Ordered, b.Ordered)
	})
	return check(equal, "H6", "replay from %d: got sessions\n%v, want\n%v", k,
		c.SessionStates(c.Last()), h.SessionStates(h.Last()))
}

// Valid checks the invariants of Primary and History. It takes quadratic time and is for tests.
func (p *Primary) Valid() error {
	errs := []error{p.h.valid(nil)}
	add := func(ok bool, invariant, format string, args ...any) {
		errs = append(errs, check(ok, invariant, format, args...))
	}

	// The stable point and the acknowledgements lie within the log. Without backups, every durable
	// entry is stable.
	add(p.stable <= p.Last(), "P1", "stable point %d is beyond the last entry %d", p.stable, p.Last())
	own := p.h.durable.order(p.Last())
	add(len(p.members) > 0 || p.stable >= own, "P1", "stable point without backups = %d, want %d", p.stable, own)
	for r, a := range p.members {
		add(a.upTo <= p.Last() && (a.started || a.upTo == 0), "P1", "%s: invalid ack %+v, last entry %d", r, a,
			p.Last())
	}

	// Once the primary serves, the inherited entries are stable, unless it did not wait for some
	// backup.
	joiners := slices.ContainsFunc(slices.Collect(maps.Values(p.members)), func(a acknowledgement) bool {
		return a.joined
	})
	add(!p.ReadyToServe() || joiners || p.stable >= p.first-1, "P1", "serving with stable %d, epoch start %d",
		p.stable, p.first)

	// Only an inherited checkpoint can be ahead of the stable point.
	add(p.h.compacted <= max(p.stable, p.first-1), "P2", "stable point is %d, but compacted to %d", p.stable,
		p.h.compacted)

	// The entries from the epoch's start on, and no others, belong to this epoch. o.First is the
	// epoch that first ordered an entry, and o.Epoch the one that sent it, which may be later.
	for _, o := range p.h.order.all() {
		isOwn := o.OrderNum >= p.first
		hasRightEpoch := isOwn == (o.Epoch == p.epoch)
		hasRightOrigin := (!isOwn || o.First == p.epoch) && o.First <= o.Epoch
		add(hasRightEpoch && hasRightOrigin, "P3", "%v of %d, first ordered in %d: epoch %d starts at %d",
			o, o.Epoch, o.First, p.epoch, p.first)
		add(!p.h.epochs.superseded(o.Epoch, o.OrderNum), "P3", "%v of epoch %d is superseded", o, o.Epoch)
	}

	// pushed is the last entry sent directly to the backups. p.effects caches the unstable entries
	// whose messages no client could resend, and must agree with the log.
	add(p.pushed <= p.Last(), "push", "pushed %d is beyond the last entry %d", p.pushed, p.Last())
	effects := p.unstableEffects()
	add(slices.Equal(effects, p.effects), "effects", "effects %v are above %d, but tracked are %v", effects, p.stable,
		p.effects)

	// An expired session must leave nothing behind.
	for n := range p.reflected {
		add(p.h.Known(n), "P2", "leftover state for closed session %d", n)
	}
	for n := range p.held {
		add(p.h.Known(n), "P2", "leftover state for closed session %d", n)
	}
	for n := range p.declared {
		add(p.h.Known(n), "P2", "leftover state for closed session %d", n)
	}
	for r, sessions := range p.attached {
		add(len(sessions) > 0, "attach", "%s has an empty attachment map", r)
		for n, attached := range sessions {
			add(p.h.Known(n) && attached, "attach", "%s has an invalid attachment of session %d: %v", r, n, attached)
		}
	}
	return errors.Join(errs...)
}

// Valid checks the invariants of Backup and History. It takes quadratic time and is for tests.
func (b *Backup) Valid() error {
	errs := []error{b.h.valid(b.early)}
	add := func(ok bool, invariant, format string, args ...any) {
		errs = append(errs, check(ok, invariant, format, args...))
	}

	// The backup knows the start of no epoch after the one that it follows (acknowledged).
	add(b.h.epochs.newest() <= b.acknowledged, "B1", "in epoch %d, but has the start of epoch %d", b.acknowledged,
		b.h.epochs.newest())

	// Pending entries have arrived, but wait for their messages or for earlier entries. They lie
	// beyond the log, and no later epoch has assigned their order numbers again (superseded them).
	for k, o := range b.pendingDestOrder {
		add(o.OrderNum == k && k > b.Last(), "B2", "%v is pending at %d, but the log ends at %d", o, k, b.Last())
		add(o.Epoch <= b.acknowledged, "B1", "%v of epoch %d is pending in %d", o, o.Epoch, b.acknowledged)
		add(!b.h.epochs.superseded(o.Epoch, k), "B2", "pending entry %v of epoch %d is superseded", o, o.Epoch)
		errs = append(errs, o.check())
	}

	// A backup that knows its epoch's start and has not diverged from the group's log appends the
	// next entry as soon as it has the message.
	if o, ok := b.pendingDestOrder[b.Last()+1]; ok && b.started && b.diverged == 0 {
		add(!b.present(o.OrderInfo), "B3", "%v is ready but still pending", o)
	}

	// A superseded entry in the log must have been noticed as a divergence.
	for _, o := range b.h.order.all() {
		add(b.diverged != 0 || !b.h.epochs.superseded(o.Epoch, o.OrderNum), "B5", "%v of epoch %d is superseded", o,
			o.Epoch)
	}
	add(b.stable <= b.Last(), "B4", "stable point %d is beyond the last entry %d", b.stable, b.Last())

	// A backup numbers its requests to detach a session from 1. The primary's confirmation answers
	// a request that was made, and only a confirmation sets upTo.
	for n, a := range b.attached {
		hasValidNumber := a.number <= b.detachRequests && (!a.confirmed || a.number != 0)
		hasValidUpTo := a.confirmed || a.upTo == 0
		add(b.h.Known(n) && hasValidNumber && hasValidUpTo, "attach", "session %d has invalid attachment %+v", n, a)
	}

	// base is the last entry before the epoch's start.
	add(!b.started || b.base != unknownBase, "attach", "epoch %d has started without a base", b.acknowledged)

	add(b.h.compacted <= b.executed && b.executed <= b.Last(), "B4", "want compacted %d <= executed %d <= last %d",
		b.h.compacted, b.executed, b.Last())
	return errors.Join(errs...)
}

// Valid checks the invariants of Takeover, for tests. It must not be called after Complete.
func (t *Takeover) Valid() error {
	errs := []error{t.b.Valid()}
	add := func(ok bool, invariant, format string, args ...any) {
		errs = append(errs, check(ok, invariant, format, args...))
	}
	add(t.b.acknowledged != t.epoch || !t.b.started, "T1", "epoch %d started before Complete", t.epoch)
	add(t.b.acknowledged >= t.epoch, "T3", "elected in %d, acknowledged %d", t.epoch, t.b.acknowledged)
	for p := range t.peers {
		add(!t.inSync[p], "T1", "peer %s is both pending and finished", p)
	}
	return errors.Join(errs...)
}

// valid checks that the epochs ascend, and that epochs and order numbers count from 1.
func (t *epochTable) valid() error {
	for i, s := range t.starts {
		isAscending := i == 0 || t.starts[i-1].Epoch < s.Epoch
		if s.Epoch == 0 || s.First == 0 || !isAscending {
			return fmt.Errorf("invalid epoch table %v", t.starts)
		}
	}
	return nil
}

// check returns an error that begins with the label of the invariant, if ok is false.
func check(ok bool, invariant, format string, args ...any) error {
	if ok {
		return nil
	}
	return fmt.Errorf("%s: %s", invariant, fmt.Sprintf(format, args...))
}
