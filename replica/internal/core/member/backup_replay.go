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

	// m.standby is set at a passive backup, which normally executes nothing. But it must finish a
	// turn that it has begun, for example as the primary before a handover, because the turn locks
	// the state against Restore. Setting executing keeps a new checkpoint from replacing the
	// entries that the turn needs.
	begun := m.standby != nil && m.Executor.IsStateLocked()
	m.taken = m.takeEntries(m.taken, executor.MaxBatch, begun)
	if m.standby != nil {
		m.standby.executing = len(m.taken) > 0 || begun
	}
	obsolete := m.standby.takeObsolete()
	m.mu.Unlock()

	// obsolete means that a passive backup has fetched a checkpoint that replaces the service's
	// state. End the handlers that are blocked in the old state. Restore would do so too, but a
	// cold backup does not call it until it takes over.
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

// takeEntries appends to turns the next entries of the log that Replay may execute, up to a length
// of capacity.
//
// A passive backup (m.standby) is idle, and takes none, unless it is about to become primary. There
// are two exceptions. begun means that one of its handlers waits for a later entry, such as a side
// effect's result. And a resync, which compares the state with the primary's or replaces it, needs
// the backup to execute up to the entry resync.limit and pause there.
//
// m.prefix is the first part of a long recovered log, which is read from disk rather than memory.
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

		// Stop exactly at a resync's limit: equal replicas would seem to differ if they were
		// compared at different entries. An idle passive backup takes one entry at a time, so that
		// it stops when its handler has returned.
		if role.resync.paused() && m.prefix.remaining() == 0 { // the limit is never within the prefix
			allowed := role.resync.limit - min(role.resync.limit, role.state.Dispatched())
			capacity = min(capacity, len(turns)+int(min(allowed, executor.MaxBatch)))
		} else if m.standby.isIdle() {
			capacity = 1
		}

		// After an election, Next returns nothing until the new primary has announced where its
		// epoch starts: it may drop the last entries, and a backup cannot undo what it has
		// executed. NextHeld does not wait. It serves a backup that must execute its log without a
		// primary, for example to verify it before it campaigns.
		next = role.state.Next
		if role.replaysEarly {
			next = role.state.NextHeld
		}

		// The prefix waits for the epoch start too, although no primary can drop its entries. If
		// one of its handlers crashed the process earlier, this replica could never answer the
		// peers that need its log to recover the group.
		awaitsEpochStart := !role.replaysEarly && !role.state.Started()
		if awaitsEpochStart && m.prefix.remaining() > 0 {
			return turns
		}
	case *Primary:
		// tail holds the entries that a primary has inherited from earlier epochs. Its own entries
		// run where they are ordered, and must not run again here.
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
	m.clients.known[s].endRPCs()
	m.clients.known[s].discharge()
	delete(m.clients.known, s)
	delete(m.clients.openStreams, s)
}
