package member

// A backup executes nothing while the service's Snapshot or Restore runs, and cannot take over
// promptly. Writing a checkpoint also slows down a replica's disk. All replicas see the same log
// and would start routine checkpoints together, so the primary permits one such pause at a time,
// including its own. Safety does not depend on the permission.

// isPaused reports whether the service's Snapshot or Restore is running.
func (cm *common) isPaused() bool { return cm.Executor.InSnapshotOrRestore() }

// RequestCheckpoint reports whether this replica may write a routine journal checkpoint now. If so,
// the caller must call EndCheckpoint afterwards. If not, it must try again after PollInterval.
func (m *State) RequestCheckpoint() bool {
	m.mu.Lock()
	defer m.mu.Unlock()

	// An overdue checkpoint does not wait for permission, or the journal would keep growing.
	if pr := m.primary(); pr != nil {
		m.checkpointing = pr.Backups.tracker.BeginOwnPause(m.Journal.CheckpointOverdue(true))
	} else {
		// An idle passive backup takes no snapshot (see CheckpointOptions), so its checkpoint stays
		// due. It would keep renewing the only permission, and delay the checkpoints of its peers.
		m.checkpointing = m.Journal.CheckpointOverdue(false) || m.standby != nil || m.requestPause()
	}
	return m.checkpointing
}

// EndCheckpoint lets another replica write its checkpoint.
func (m *State) EndCheckpoint() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.checkpointing = false
	if pr := m.primary(); pr != nil {
		pr.Backups.tracker.EndOwnPause()
	}
}

// requestPause requests the primary's permission to pause, and reports whether it has been granted.
// The request expires unless it is repeated or the pause begins.
func (m *State) requestPause() bool {
	bk := m.backup()
	u := m.upstream
	now := m.Clock()

	// Only an in-sync backup that is connected to a primary needs permission.
	if bk == nil || !bk.inSync || !u.isConnected() {
		return true
	}
	u.wantsPauseUntil = now + 2*PollInterval
	u.scheduleAck()
	return u.mayPause
}
