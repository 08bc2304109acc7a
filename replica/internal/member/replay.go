package member

import (
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// This file has the turns of what was ordered elsewhere, or is the group's own.

// Replay executes some of what is ordered here: a backup's turns, and those that a takeover found
// ordered. When there is nothing, it waits for that, or for the end of the life. One goroutine
// calls it again and again; when a handler has ended that one, another goes on.
func (m *Member) Replay() {
	m.mu.Lock()
	m.taken = m.next(m.taken, executor.AtOnce, false)
	if m.standby != nil {
		m.standby.acts = len(m.taken) > 0
	}
	m.mu.Unlock()
	if len(m.taken) > 0 {
		m.Machine.Replay(m.ctx, &m.taken, m.replayed)
		return
	}
	select {
	case <-m.bells.work:
	case <-m.ctx.Done():
	}
}

// next takes from messageOrder, until there are so many turns; while leading what was ordered
// before the epoch. A passive backup takes nothing, but what a turn waits for that has begun: it
// was to succeed the primary then.
func (m *Member) next(turns []executor.Entry, most int, begun bool) []executor.Entry {
	var next func() (orderstate.Ordered, orderstate.Message, bool)
	switch role := m.role.(type) {
	case *following:
		if m.standby.idles() && !begun && !role.resync.paused() || m.standby.isBehind() {
			return turns
		}
		if role.resync.paused() && !begun {
			allowed := role.resync.limit - min(role.resync.limit, role.backup.Taken())
			most = min(most, len(turns)+int(min(allowed, executor.AtOnce)))
		}
		next = role.backup.Next
		if role.replaysEarly {
			next = role.backup.NextHeld
		}
	case *Leading:
		if role.tail == nil || m.standby.isBehind() {
			return turns
		}
		next = role.tail.Next
	default:
		return turns
	}
	for m.ctx.Err() == nil && len(turns) < most {
		o, m, ok := next()
		if !ok {
			break
		}
		turns = append(turns, executor.Entry{Ordered: o, Logged: m})
	}
	return turns
}

// replayed acts on turns that were executed. In their turn. It takes mu.
func (m *Member) replayed(turns []executor.Entry) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, t := range turns {
		switch t.Kind {
		case orderstate.Open:
			if m.sources.bySession[t.Session] == nil {
				m.sources.absent[t.Session] = m.Clock()
			}
		case orderstate.Expire:
			m.sources.expired.record(m.role.history(), t.Session)
			delete(m.sources.known, t.Session)
			delete(m.sources.calls, t.Session)
			if f := m.role.logs(); f != nil {
				delete(f.suspects, t.Session)
			}
			delete(m.sources.absent, t.Session)
		}
	}
	m.Stats.Turns.Add(uint64(len(turns)))
	m.acting = false
	if f := m.following(); f != nil {
		f.compareDigests()
	}
	m.after(moved{executed: true, rare: m.following() == nil}) // who opens the gate waits for the last one
}
