package orderstate

import "maps"

// messageLog stores messages and accounts for them, in total and per session. The session argument
// of its methods is nil for a message that does not belong to a known session.
type messageLog struct {
	held    map[MessageID]Message
	waiting load
	logged  int // bytes of ordered messages
}

// load is a message count and its total size.
type load struct{ messages, bytes int }

func (l *load) add(messages, bytes int) {
	l.messages += messages
	l.bytes += bytes
}

func (l *messageLog) bytes() int { return l.waiting.bytes + l.logged }

// add stores an unordered message, replacing any with the same ID. s is its session, or nil if that
// is unknown. A replacement changes only the count of bytes.
func (l *messageLog) add(s *session, m Message) {
	old, held := l.held[m.MessageID]
	n := 1
	if held {
		n = 0
	}
	l.countWaiting(s, n, m.Size-old.Size)
	l.held[m.MessageID] = m
}

// drop removes an unordered message.
func (l *messageLog) drop(s *session, id MessageID) {
	m, held := l.held[id]
	if !held {
		return
	}
	l.countWaiting(s, -1, -m.Size)
	delete(l.held, id)
}

// order accounts for a stored message as ordered, and returns it.
func (l *messageLog) order(s *session, id MessageID) Message {
	m := l.held[id]
	l.countWaiting(s, -1, -m.Size)
	l.logged += m.Size
	return m
}

// compact removes an ordered message and returns it.
func (l *messageLog) compact(id MessageID) Message {
	m := l.held[id]
	l.logged -= m.Size
	delete(l.held, id)
	return m
}

// countWaiting adjusts the counters of unordered messages by the given deltas.
func (l *messageLog) countWaiting(s *session, messages, bytes int) {
	l.waiting.add(messages, bytes)
	if s != nil {
		s.waiting.add(messages, bytes)
	}
}

func (l *messageLog) clone() messageLog {
	return messageLog{maps.Clone(l.held), l.waiting, l.logged}
}
