package tables

import (
	"container/list"
	"slices"
	"sync"
	"sync/atomic"
)

// A Listener tells a long read that something that it has read has changed. Unlike a [Watch], it
// retains no rows, and the cost of a write does not depend on the number of Listeners: the write
// only queues its row's ID, and another goroutine finds and wakes the Listeners.
//
// A Listener must not be used concurrently.
type Listener struct {
	tx      *Tx
	reads   Reads
	changed chan struct{} // capacity 1

	places []place // guarded by listeners.mu; empty unless it listens
}

// A place is the entry of a Listener among those of one span.
type place struct {
	group   *listenerGroup
	element *list.Element
}

// A listenerGroup holds the Listeners of one span, so that they share the comparison with an ID.
type listenerGroup struct {
	span
	listeners list.List
}

// listeners finds and wakes the Listeners of a DB.
type listeners struct {
	delay atomic.Pointer[func()] // see DB.SetWakeDelay

	// mu precedes DB.mu, and no write acquires it. A change of the keys of byPrefix, or of lengths,
	// requires both mutexes, so that either permits reading them.
	mu       sync.Mutex
	byPrefix map[rowID]map[span]*listenerGroup // by what the IDs of a span have in common
	lengths  prefixLengths                     // of the keys of byPrefix

	// Guarded by DB.mu.
	changed    []rowID // not yet compared with the spans
	allChanged bool    // changed is incomplete, so every Listener must wake
	waking     bool    // wakeListeners is running
}

// noIDs is an empty span whose prefix no ID has.
var noIDs = span{"\xff", "\xff"}

// maxChangedIDs bounds listeners.changed.
const maxChangedIDs = 4096

// SetWakeDelay sets a function that s calls before it wakes a batch of Listeners. Its purpose is to
// let the writes finish first. It must return within a bounded time.
func (s *DB) SetWakeDelay(delay func()) { s.listeners.delay.Store(&delay) }

// NewListener returns a Listener for a transaction from BeginLongRead.
func NewListener(tx *Tx) *Listener { return &Listener{tx: tx, changed: make(chan struct{}, 1)} }

// Record forgets the earlier reads of the transaction, and records the next ones.
func (l *Listener) Record() {
	l.tx.mu.Lock()
	defer l.tx.mu.Unlock()
	clear(l.reads.spans)
	l.reads.spans = l.reads.spans[:0]
	l.tx.reads = &l.reads
}

// Listen ends the recording, and makes Changed ready once the recorded reads have another result
// than in the transaction's snapshot, or the owned slots differ. The transaction must not be
// suspended. Listen returns the memory that l holds until Stop, in bytes.
func (l *Listener) Listen() (bytes int) {
	const placeOverhead = 384 // with a group of its own
	l.Stop()
	tx := l.tx
	if len(l.reads.spans) == 0 { // a change of the slots must still find l
		l.reads.spans = append(l.reads.spans, noIDs)
	}
	all := &tx.db.listeners
	all.mu.Lock()
	for _, span := range l.reads.spans {
		group := tx.db.groupOf(span)
		l.places = append(l.places, place{group, group.listeners.PushBack(l)})
		bytes += placeOverhead + len(span.lo) + len(span.hi)
	}
	all.mu.Unlock()
	if tx.isOutdated(l.reads.spans) { // last, so that either this or wakeListeners notices each write
		l.wake()
	}
	return bytes
}

// Changed returns the channel of Listen. It may also be ready when nothing has changed.
func (l *Listener) Changed() <-chan struct{} { return l.changed }

// Stop ends Record and Listen.
func (l *Listener) Stop() {
	l.tx.mu.Lock()
	l.tx.reads = nil
	l.tx.mu.Unlock()
	db := l.tx.db
	db.listeners.mu.Lock()
	db.removeListener(l)
	db.listeners.mu.Unlock()
	select {
	case <-l.changed:
	default:
	}
}

func (l *Listener) wake() {
	select {
	case l.changed <- struct{}{}:
	default:
	}
}

// isOutdated reports whether the current rows or slots differ from the snapshot of a long read.
func (tx *Tx) isOutdated(spans []span) bool {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.view == nil {
		return true
	}
	now, owned := tx.db.pin()
	defer tx.db.unpin(now)

	// tx may be suspended, and its pin would then end as soon as another reader leaves it.
	tx.db.hold(tx.view)
	defer tx.db.unpin(tx.view)
	was := tx.view.pin.view.Load()
	return owned != tx.Owned() || was == expiredView || tx.db.differ(was, now, spans)
}

// groupOf returns the group of a span, which it adds if necessary. It requires listeners.mu.
func (s *DB) groupOf(within span) *listenerGroup {
	all := &s.listeners
	prefix := commonPrefix(within.lo, within.hi)
	groups := all.byPrefix[prefix]
	if groups == nil {
		groups = map[span]*listenerGroup{}
		s.mu.Lock()
		if all.byPrefix == nil {
			all.byPrefix = map[rowID]map[span]*listenerGroup{}
		}
		all.byPrefix[prefix] = groups
		all.lengths.count(len(prefix), 1)
		s.mu.Unlock()
	}
	group := groups[within]
	if group == nil {
		group = &listenerGroup{span: within}
		groups[within] = group
	}
	return group
}

// removeListener removes l from its groups, and the groups that become empty. It requires
// listeners.mu.
func (s *DB) removeListener(l *Listener) {
	all := &s.listeners
	for _, p := range l.places {
		p.group.listeners.Remove(p.element)
		if p.group.listeners.Len() > 0 {
			continue
		}
		prefix := commonPrefix(p.group.lo, p.group.hi)
		delete(all.byPrefix[prefix], p.group.span)
		if len(all.byPrefix[prefix]) == 0 {
			s.mu.Lock()
			delete(all.byPrefix, prefix)
			all.lengths.count(len(prefix), -1)
			s.mu.Unlock()
		}
	}
	clear(l.places)
	l.places = l.places[:0]
}

// queueChange passes a write to wakeListeners, unless no span can contain its ID. It requires
// DB.mu.
func (s *DB) queueChange(r record, old []byte) {
	all := &s.listeners

	// Look for a span that shares a prefix with the ID. One is enough to queue the write, because
	// the exact comparison is left to wakeListeners.
	for _, l := range all.lengths {
		if l.bytes > len(r.id) || all.byPrefix[r.id[:l.bytes]] == nil {
			continue
		}

		switch {
		case isSame(old, r.value): // the write has changed nothing
		case len(all.changed) == maxChangedIDs: // bound the queue; a needless wake-up is harmless
			s.queueAll()
		default:
			all.changed = append(all.changed, r.id)
			s.startWaking()
		}
		return
	}
}

// queueAll makes wakeListeners wake every Listener. It requires DB.mu.
func (s *DB) queueAll() {
	if len(s.listeners.byPrefix) > 0 {
		s.listeners.allChanged = true
		s.startWaking()
	}
}

func (s *DB) startWaking() {
	if !s.listeners.waking {
		s.listeners.waking = true
		go s.wakeListeners()
	}
}

// wakeListeners wakes the Listeners of the queued changes, until there are no more of those.
func (s *DB) wakeListeners() {
	all := &s.listeners
	for {
		// Take the queue. If it is empty, clear waking under the same lock, so that the next write
		// starts another goroutine.
		s.mu.Lock()
		changed := all.changed
		allChanged := all.allChanged
		all.changed = nil
		all.allChanged = false
		all.waking = allChanged || len(changed) > 0
		s.mu.Unlock()
		if !allChanged && len(changed) == 0 {
			return
		}

		// The delay lets the writes finish before the woken reads compete with them.
		due := s.takeListeners(changed, allChanged)
		if delay := all.delay.Load(); delay != nil && len(due) > 0 {
			(*delay)()
		}
		for _, l := range due {
			l.wake()
		}
	}
}

// takeListeners removes and returns the Listeners of the given IDs, or all of them.
func (s *DB) takeListeners(changed []rowID, allChanged bool) (due []*Listener) {
	all := &s.listeners
	all.mu.Lock()
	defer all.mu.Unlock()

	take := func(group *listenerGroup) {
		for group.listeners.Len() > 0 {
			l := group.listeners.Front().Value.(*Listener)
			s.removeListener(l)
			due = append(due, l)
		}
	}

	if allChanged {
		for _, groups := range all.byPrefix {
			for _, group := range groups {
				take(group)
			}
		}
	}

	lengths := slices.Clone(all.lengths) // take changes the original
	for _, id := range changed {
		for _, l := range lengths {
			for _, group := range all.byPrefix[id[:min(l.bytes, len(id))]] {
				if group.contains(id) {
					take(group)
				}
			}
		}
	}
	return due
}
