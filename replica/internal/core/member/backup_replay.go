package member

import (
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// Replay executes a batch of entries that another primary has ordered, or waits until there is work
// or the incarnation ends. A single goroutine calls it in a loop. If Replay returns false, or a
// handler exits the goroutine, the executor has started another goroutine to continue the loop.
func (m *State) Replay() bool {
	m.mu.Lock()

	// Even a passive backup must finish a turn that it has begun, because the turn locks the state
	// against Restore. executing keeps AdoptCheckpoint from discarding the entries that it needs.
	begun := m.standby != nil && m.Executor.IsStateLocked()
	m.taken = m.takeEntries(m.taken, executor.MaxBatch, begun)
	if m.standby != nil {
		m.standby.executing = len(m.taken) > 0 || begun
	}
	obsolete := m.standby.takeObsolete()
	m.mu.Unlock()

	// End the blocked handlers of a state that a checkpoint has replaced. Restore would do so too,
	// but a cold backup may never call it.
	if obsolete {
		m.Executor.EndHandlers(m.ctx)
	}

	if len(m.taken) > 0 {
		return m.Executor.Replay(m.ctx, &m.taken, m.finishReplay)
	}
	select {
	case <-m.signals.work:
	case <-m.ctx.Done():
	}
	return true
}

// takeEntries appends executable entries to turns, up to a length of capacity. A primary takes only
// entries of earlier epochs. An idle passive backup takes entries only if begun is set, which means
// that a parked turn needs them before a checkpoint can be restored.
func (m *State) takeEntries(turns []executor.Entry, capacity int, begun bool) []executor.Entry {
	// The log continues from a checkpoint that the service has yet to restore. Its entries would
	// run on an older state, and this replica would diverge.
	if m.standby.needsRestore() {
		return turns
	}

	var next func() (orderstate.Ordered, orderstate.Message, bool)
	switch role := m.role.(type) {
	case *backup:
		needsEntries := begun || role.resync.paused()
		if m.standby.isIdle() && !needsEntries {
			return turns
		}

		// A resync needs the state at exactly its limit: equal replicas would seem to differ if
		// they were compared at different entries. An idle passive backup takes one entry at a
		// time, so that it stops when the parked turn ends.
		if role.resync.paused() && m.prefix.remaining() == 0 { // the limit is never within the prefix
			allowed := role.resync.limit - min(role.resync.limit, role.state.Dispatched())
			capacity = min(capacity, len(turns)+int(min(allowed, executor.MaxBatch)))
		} else if m.standby.isIdle() {
			capacity = 1
		}

		// After an election, Next returns nothing until the epoch start is known. The new primary
		// may drop the last entries, and a backup cannot undo what it has executed. An early replay
		// has no primary to wait for.
		next = role.state.Next
		if role.replaysEarly {
			next = role.state.NextHeld
		}

		// The prefix is stable, so executing it early would lose nothing. It waits like a short
		// log, because a handler that crashes the process would otherwise keep this replica from
		// answering the peers that recover the group.
		awaitsEpochStart := !role.replaysEarly && !role.state.Started()
		if awaitsEpochStart && m.prefix.remaining() > 0 {
			return turns
		}
	case *Primary:
		// The primary's own entries run where they are ordered, and must not run again here.
		if role.tail == nil {
			return turns
		}
		next = role.tail.Next
	default:
		return turns
	}

	// The prefix precedes the log in memory, whose entries would otherwise run out of order.
	if m.prefix.remaining() > 0 {
		next = m.prefix.next
	}

	for m.ctx.Err() == nil && len(turns) < capacity {
		o, message, ok := next()
		if !ok {
			break
		}
		turns = append(turns, executor.Entry{Ordered: o, Logged: message})
	}
	return turns
}

// finishReplay updates the member after the steps of a batch have started. It acquires mu.
func (m *State) finishReplay(turns []executor.Entry) {
	m.mu.Lock()
	defer m.mu.Unlock()

	// Track since when each session has had no stream, so that this replica can expire it after a
	// takeover.
	for _, t := range turns {
		switch t.Kind {
		case orderstate.Open:
			if m.clients.bySession[t.Session] == nil {
				m.clients.absent[t.Session] = m.runTime()
			}
		case orderstate.Expire:
			m.forgetSession(t.Session)
			if bk := m.role.asBackup(); bk != nil {
				delete(bk.penalties, t.Session)
			}
			delete(m.clients.absent, t.Session)
		}
	}

	m.Stats.Turns.Add(uint64(len(turns)))
	m.notifyExecuted()
}

// forgetSession drops what the member keeps for a session that has expired.
func (m *State) forgetSession(s orderstate.Session) {
	m.clients.known[s].endReads()
	m.clients.known[s].discharge()
	delete(m.clients.known, s)
	delete(m.clients.openStreams, s)
}
