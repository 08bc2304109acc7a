package orderstate

import (
	"fmt"
	"maps"
)

// History is a replica's log in any role: entries, messages, sessions and epoch starts. Entries up
// to CompactedTo have been discarded; they are part of the application state.
//
// Invariants:
//
//	H1  The log has no gaps, and every entry's message is held.
//	H2  A message is ordered at most once.
//	H3  Recorded times never decrease.
//	H4  An entry's session is open at that point. A nonce has at most one open session.
//	H5  Every held message is in the log or can still be ordered.
//	H6  The session table can be reconstructed for every order number from CompactedTo on.
type History struct {
	epochs        epochTable
	messages      messageLog
	compacted     OrderNum
	compactedTime int64           // the time of the last compacted entry
	order         window[Ordered] // the entries after compacted
	sessions      sessionTable
	lastTime      int64
	durable       durable
}

// NewHistory returns the history for a snapshot that includes the entries up to executed. The other
// arguments come from TimeAt, Starts and SessionStates. Pass zero values for an empty state.
//
// If the snapshot is ahead of the stable point, the replica cannot supply the entries in between to
// its peers. It must not become in-sync until the snapshot is stable.
func NewHistory(executed OrderNum, lastTime int64, starts []Start, sessions []SessionState) (*History, error) {
	h := &History{
		compacted: executed, compactedTime: lastTime, lastTime: lastTime,
		messages: messageLog{held: map[MessageID]Message{}},
		sessions: sessionTable{map[Session]*session{}, map[Nonce]Session{}},
	}
	for _, s := range starts {
		if err := h.epochs.learn(s); err != nil {
			return nil, err
		}
	}
	if executed > lastOrderNum {
		return nil, fmt.Errorf("orderstate: snapshot order number %d is out of range", executed)
	}
	for _, s := range sessions {
		if err := h.sessions.learn(s, executed); err != nil {
			return nil, err
		}
	}
	return h, nil
}

// Last returns the order number up to which all entries and messages are held.
func (h *History) Last() OrderNum { return h.compacted + OrderNum(h.order.len()) }

// LastTime returns the time of the last entry in Unix microseconds.
func (h *History) LastTime() int64 { return h.lastTime }

// TimeAt returns the time of entry k in Unix microseconds. k is clamped to [CompactedTo, Last].
func (h *History) TimeAt(k OrderNum) int64 {
	if o, ok := h.at(min(k, h.Last())); ok {
		return o.Time
	}
	return h.compactedTime
}

// Starts returns the known epoch starts in epoch order. The caller must not modify them.
func (h *History) Starts() []Start { return h.epochs.starts }

// StartOf returns the first order number of epoch e, unless it is unknown or was pruned.
func (h *History) StartOf(e Epoch) (OrderNum, bool) { return h.epochs.first(e) }

// Known reports whether session s is open.
func (h *History) Known(s Session) bool { return h.sessions.open(s) != nil }

// Opened returns the open session with nonce n.
func (h *History) Opened(n Nonce) (Session, bool) {
	s, ok := h.sessions.byNonce[n]
	return s, ok
}

// Nonce returns the nonce of session s, or false if the session is not open.
func (h *History) Nonce(s Session) (Nonce, bool) {
	if known := h.sessions.open(s); known != nil {
		return known.nonce, true
	}
	return Nonce{}, false
}

// OrderNumOf returns the order number of an open session's message, or 0 if none is on record.
func (h *History) OrderNumOf(id MessageID) OrderNum {
	if s := h.sessions.open(id.Session); s != nil {
		return s.calls[id.SeqNum]
	}
	return 0
}

// Sessions returns the open sessions, sorted.
func (h *History) Sessions() []Session { return h.sessions.numbers() }

// SessionStates returns the sorted sessions as of entry executed, for a snapshot. They let the
// replica that restores it recognize retries: a client has finished its calls up to the sequence
// number AnsweredUpTo, and Ordered lists its later ones. executed is clamped to [CompactedTo,
// Last].
func (h *History) SessionStates(executed OrderNum) []SessionState {
	executed = min(max(executed, h.compacted), h.Last())

	// The session table describes the end of the log. A replica that restores the snapshot appends
	// the later entries again, so their effects must be left out.
	marks := map[Session]SeqNum{} // each session's highest AnsweredUpTo in the log, up to executed
	for _, o := range h.order.all()[:executed-h.compacted] {
		if o.Kind == Request {
			marks[o.Session] = max(marks[o.Session], h.messages.held[o.Message()].AnsweredUpTo)
		}
	}

	var states []SessionState
	for _, n := range sorted(maps.Keys(h.sessions.known)) {
		s := h.sessions.known[n]

		// n is the order number of the session's Open entry, and s.expired that of its end, or 0.
		opensLater := OrderNum(n) > executed
		hasExpired := s.expired != 0 && s.expired <= executed
		if opensLater || hasExpired {
			continue
		}

		// compactedMark is the highest AnsweredUpTo of the entries that have left the log.
		state := SessionState{Session: n, Nonce: s.nonce, AnsweredUpTo: max(s.compactedMark, marks[n]),
			Ordered: map[SeqNum]OrderNum{}}

		// These calls have been executed, and their client may still retry them.
		for q, k := range s.calls {
			isExecuted := k != 0 && k <= executed // k is 0 for a request that is not ordered yet
			if isExecuted && q > state.AnsweredUpTo {
				state.Ordered[q] = k
			}
		}
		states = append(states, state)
	}
	return states
}

// Lookup returns a message that is in the log or waiting to be ordered.
func (h *History) Lookup(id MessageID) (Message, bool) {
	m, ok := h.messages.held[id]
	return m, ok
}

// Bytes returns the total size of all held messages.
func (h *History) Bytes() int { return h.messages.bytes() }

// Logged returns the total size of the ordered messages that are not yet compacted.
func (h *History) Logged() int { return h.messages.logged }

// SessionUsage describes the resources that a session uses in a History.
type SessionUsage struct {
	Waiting, WaitingBytes int    // held messages that are not ordered yet
	Outstanding           int    // ordered messages above the low-water mark
	AnsweredUpTo          SeqNum // the low-water mark declared by ordered messages
}

// Usage returns the usage of session n, or the zero value if it is not open.
func (h *History) Usage(n Session) SessionUsage {
	s := h.sessions.open(n)
	if s == nil {
		return SessionUsage{}
	}
	return SessionUsage{s.waiting.messages, s.waiting.bytes, s.ordered, s.answered}
}

// OpenSessions returns the number of open sessions.
func (h *History) OpenSessions() int { return len(h.sessions.byNonce) }

// MessageCount returns the number of held messages.
func (h *History) MessageCount() int { return len(h.messages.held) }

// at returns entry k, if it is in the log.
func (h *History) at(k OrderNum) (Ordered, bool) {
	if k <= h.compacted || k > h.Last() {
		return Ordered{}, false
	}
	return h.order.all()[k-h.compacted-1], true
}

// Above returns the uncompacted entries after k. The slice is read-only and valid until the history
// changes.
func (h *History) Above(k OrderNum) []Ordered {
	if k >= h.Last() {
		return nil
	}
	return h.order.all()[max(k, h.compacted)-h.compacted:]
}

// Between returns the uncompacted entries in (after, upTo]. The slice is read-only and valid until
// the history changes.
func (h *History) Between(after, upTo OrderNum) []Ordered {
	after = max(after, h.compacted)
	upTo = min(upTo, h.Last())
	if after >= upTo {
		return nil
	}
	return h.Above(after)[:upTo-after]
}

// Newest returns up to n of the latest entries. The slice is read-only and valid until h changes.
func (h *History) Newest(n int) []Ordered {
	list := h.order.all()
	return list[len(list)-min(n, len(list)):]
}

// log stores m unless it is already ordered. It returns false if the session is not open or its
// client has already completed or abandoned the call.
func (h *History) log(m Message) bool {
	s := h.sessions.open(m.Session)
	if s == nil || m.SeqNum <= s.answered {
		return false
	}

	// The lookup also yields 0 for an unknown call. Storing 0 marks it as held, but not ordered.
	if s.calls[m.SeqNum] == 0 {
		s.calls[m.SeqNum] = 0
		h.messages.add(s, m)
	}
	return true
}

// canAppend reports whether o is a valid next entry of the log. If not, the log has diverged from
// the primary's, or a journal is damaged. o's message need not have arrived. H2 to H4 name
// invariants of History.
func (h *History) canAppend(o OrderInfo) bool {
	// Handlers must never see the time go backwards (H3).
	if last, ok := h.at(h.Last()); ok && o.Time < last.Time {
		return false
	}

	// s is nil unless the entry's session is open.
	switch s := h.sessions.open(o.Session); o.Kind {
	case Open:
		// A client that retries its opening must not get a second session (H4). A retry has the
		// same random nonce. That is in the message, so it can be checked only once that is held.
		m, held := h.messages.held[o.Message()]
		_, opened := h.sessions.byNonce[m.Nonce]
		return s == nil && !(held && opened)
	case Expire, Abort, Resume:
		// These act on a session, which must be open (H4).
		return s != nil
	case Barrier: // a no-op without a session
		return true
	case Command:
		// An entry of the primary itself has no session. Its Session field only identifies its
		// message, and must not collide with a real session.
		return s == nil
	default:
		// A request could execute twice if its client has already finished the call (up to
		// s.answered), or if it already has an order number in s.calls (H2).
		return s != nil && o.SeqNum > s.answered && s.calls[o.SeqNum] == 0
	}
}

// append adds o to the log. o must satisfy canAppend, and its message, if any, must be held. A
// request also advances its session's low-water mark.
func (h *History) append(o Ordered) {
	h.order.push(o)
	h.lastTime = max(h.lastTime, o.Time)
	switch o.Kind {
	case Open:
		h.sessions.begin(o.Session, h.messages.order(nil, o.Message()).Nonce)
	case Expire:
		h.sessions.end(o.Session, o.OrderNum, &h.messages)
	case Request:
		s := h.sessions.known[o.Session]
		m := h.messages.order(s, o.Message())
		s.calls[o.SeqNum] = o.OrderNum
		s.ordered++
		s.answer(m.AnsweredUpTo, &h.messages)
	case Command:
		h.messages.order(nil, o.Message())
	}
}

// compact discards the entries up to k and their messages. They must be executed and stable. An
// expired session is forgotten only with its Expire entry, because a snapshot at an earlier entry
// must still include it.
func (h *History) compact(k OrderNum) {
	if k <= h.compacted {
		return
	}

	n := min(k, h.Last()) - h.compacted
	for _, o := range h.order.all()[:n] {
		h.compactedTime = o.Time
		switch o.Kind {
		case Open, Command:
			h.messages.compact(o.Message())
		case Expire:
			delete(h.sessions.known, o.Session)
		case Request:
			s := h.sessions.known[o.Session]
			s.compact(h.messages.compact(o.Message()).AnsweredUpTo)
		}
	}

	h.order.drop(int(n))
	h.compacted += n
}

// CompactedTo returns the order number of the last entry discarded from the log.
func (h *History) CompactedTo() OrderNum { return h.compacted }

// prune drops unneeded epoch starts, once per epoch. It keeps those that affect the log or any
// entry since the oldest open session began, so that a returning client can detect lost replies.
//
// It also keeps the epoch of every entry in the log or in pending, because sending or journaling an
// entry needs that start. An epoch that ordered nothing may still have sent inherited entries.
func (h *History) prune(pending map[OrderNum]Ordered) {
	all := h.epochs.clone()
	h.pruneStarts()
	keep := func(o Ordered) {
		if first, ok := all.first(o.Epoch); ok {
			_ = h.epochs.learn(Start{o.Epoch, first}) // it was in the table, so it cannot conflict
		}
	}
	for _, o := range h.order.all() {
		keep(o)
	}
	for _, o := range pending {
		keep(o)
	}
}

// pruneStarts is the part of prune that considers only order numbers.
func (h *History) pruneStarts() {
	// The client of an open session may have accepted any entry since its opening.
	below := h.compacted
	for n, s := range h.sessions.known {
		if s.expired == 0 {
			below = min(below, OrderNum(n)-1)
		}
	}

	// With a journal, also keep the newest starts; see retainedStarts.
	if h.durable.enabled {
		h.epochs.prune(0) // epochs without entries do not count toward retainedStarts
		n := len(h.epochs.starts)
		if n <= retainedStarts {
			return
		}
		below = min(below, h.epochs.starts[n-retainedStarts].First-1)
	}
	h.epochs.prune(below)
}

func (h *History) clone() *History {
	c := *h
	c.epochs = h.epochs.clone()
	c.messages = h.messages.clone()
	c.order = h.order.clone()
	c.sessions = h.sessions.clone()
	return &c
}
