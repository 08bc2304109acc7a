package orderstate

import (
	"fmt"
	"maps"
	"slices"
)

// sessionTable holds the open sessions, and expired ones until their Expire entry is compacted.
type sessionTable struct {
	known   map[Session]*session
	byNonce map[Nonce]Session // open sessions only
}

type session struct {
	number        Session
	nonce         Nonce
	answered      SeqNum   // the low-water mark that ordered messages have declared
	compactedMark SeqNum   // the low-water mark as of the last compacted entry
	expired       OrderNum // the Expire entry; 0 while the session is open
	// calls maps each sequence number above compactedMark to its order number, or to 0 if the
	// message is stored but not ordered yet. Unordered messages up to answered are not kept.
	calls map[SeqNum]OrderNum
	// Counters derived from calls; see SessionUsage.
	waiting load
	ordered int
}

// SessionState is the state of a session in a snapshot.
type SessionState struct {
	Session      Session
	Nonce        Nonce
	AnsweredUpTo SeqNum
	// Ordered maps the messages above AnsweredUpTo to their order numbers.
	Ordered map[SeqNum]OrderNum
}

// learn adds a session from a snapshot that includes the entries up to executed. s.Nonce is its
// client's random identifier. That client has finished its calls up to the sequence number
// s.AnsweredUpTo, and s.Ordered maps its later calls to their order numbers.
func (t *sessionTable) learn(s SessionState, executed OrderNum) error {
	// A snapshot comes from a disk or a peer, and may be malformed. A session's number is that of
	// its Open entry, which the snapshot must include.
	isInSnapshot := s.Session != 0 && OrderNum(s.Session) <= executed
	_, hasNonce := t.byNonce[s.Nonce]
	isDuplicate := hasNonce || t.known[s.Session] != nil
	if !isInSnapshot || isDuplicate {
		return fmt.Errorf("orderstate: invalid or duplicate session %d in snapshot at %d", s.Session,
			executed)
	}

	known := &session{number: s.Session, nonce: s.Nonce, answered: s.AnsweredUpTo, compactedMark: s.AnsweredUpTo,
		calls: make(map[SeqNum]OrderNum, len(s.Ordered))}
	for q, k := range s.Ordered {
		// A call lies between its session's opening and the snapshot, which omits finished calls.
		isInRange := OrderNum(s.Session) < k && k <= executed
		if !isInRange || q <= s.AnsweredUpTo {
			return fmt.Errorf("orderstate: invalid message %d/%d with order number %d in snapshot at %d", s.Session, q,
				k, executed)
		}
		known.calls[q] = k
		known.ordered++
	}

	t.known[s.Session] = known
	t.byNonce[s.Nonce] = s.Session
	return nil
}

// open returns session n if it is open, or nil.
func (t *sessionTable) open(n Session) *session {
	if s := t.known[n]; s != nil && s.expired == 0 {
		return s
	}
	return nil
}

// numbers returns the open sessions, sorted.
func (t *sessionTable) numbers() []Session {
	var open []Session
	for n, s := range t.known {
		if s.expired == 0 {
			open = append(open, n)
		}
	}
	slices.Sort(open)
	return open
}

// begin opens a session.
func (t *sessionTable) begin(n Session, nonce Nonce) {
	t.known[n] = &session{number: n, nonce: nonce, calls: map[SeqNum]OrderNum{}}
	t.byNonce[nonce] = n
}

// end expires session n at entry k and drops its unordered messages. Those have the order number 0.
// The session stays in the table until entry k is compacted.
func (t *sessionTable) end(n Session, k OrderNum, log *messageLog) {
	s := t.known[n]
	for q, at := range s.calls {
		if at == 0 {
			log.drop(s, MessageID{n, q})
			delete(s.calls, q)
		}
	}
	s.expired = k
	if t.byNonce[s.nonce] == n {
		delete(t.byNonce, s.nonce)
	}
}

// answer advances the low-water mark and drops the unordered messages up to it. The client retries
// no call up to that mark, so those messages (order number 0) will never be ordered. The ordered
// ones stop counting as outstanding.
func (s *session) answer(mark SeqNum, log *messageLog) {
	if mark <= s.answered {
		return
	}
	s.between(s.answered, mark, func(q SeqNum, k OrderNum) {
		if k == 0 {
			log.drop(s, MessageID{s.number, q})
			delete(s.calls, q)
		} else {
			s.ordered--
		}
	})
	s.answered = mark
}

// compact deletes the session's record of the calls with sequence numbers up to mark.
func (s *session) compact(mark SeqNum) {
	if mark <= s.compactedMark {
		return
	}
	s.between(s.compactedMark, mark, func(q SeqNum, _ OrderNum) { delete(s.calls, q) })
	s.compactedMark = mark
}

// between calls f for each message in (low, high], in O(min(high-low, len(s.calls))) time.
func (s *session) between(low, high SeqNum, f func(q SeqNum, k OrderNum)) {
	// A client chooses its sequence numbers, so the range can be huge.
	if high-low > SeqNum(len(s.calls)) {
		for q, k := range s.calls {
			if low < q && q <= high {
				f(q, k)
			}
		}
		return
	}

	for q := low; q < high; {
		q++
		if k, ok := s.calls[q]; ok {
			f(q, k)
		}
	}
}

func (t *sessionTable) clone() sessionTable {
	c := sessionTable{make(map[Session]*session, len(t.known)), maps.Clone(t.byNonce)}
	for n, s := range t.known {
		copied := *s
		copied.calls = maps.Clone(s.calls)
		c.known[n] = &copied
	}
	return c
}
