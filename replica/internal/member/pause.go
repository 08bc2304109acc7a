package member

// A backup executes nothing while the service's Snapshot or Restore runs, and cannot take over
// promptly. All backups see the same log and would start routine checkpoints together, so the
// primary permits one such pause at a time. Safety does not depend on the permission.

// isPaused reports whether the service's Snapshot or Restore is running.
func (cm *common) isPaused() bool { return cm.Executor.InSnapshotOrRestore() }

// RequestCheckpoint reports whether this replica may call Snapshot for a routine journal checkpoint
// now. If not, the caller must try again after PollInterval.
func (m *Member) RequestCheckpoint() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.Journal.CheckpointOverdue() || m.standby != nil || m.requestPause()
}

// requestPause requests the primary's permission to pause, and reports whether it has been granted.
// The request expires unless it is repeated or the pause begins.
func (m *Member) requestPause() bool {
	bk, u, now := m.backup(), m.upstream, m.Clock()
	if bk == nil || !bk.inSync || !u.isConnected() {
		return true
	}
	u.wantsPauseUntil = now + 2*PollInterval
	u.scheduleAck()
	return u.mayPause
}
