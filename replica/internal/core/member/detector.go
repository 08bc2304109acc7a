package member

import "time"

// BeginPeriod must be called at least once per heartbeat interval; a longer gap counts as a pause
// of this process. It also renews the lease of a primary that has no backups to do so, and samples
// a primary's ability to write.
func (m *State) BeginPeriod() {
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.Clock()
	m.runTimeAt(now)
	m.run.periodBegan = now
	m.updateCredit()
	if pr := m.primary(); pr != nil {
		pr.renewFromEchoes(now)
		pr.updateSynced()
		pr.sampleOutages()
	}
}

// UntilNextPeriod returns the time until the next period begins, when the periodic loops of the
// process run.
func (cm *common) UntilNextPeriod() time.Duration { return cm.Clock.UntilNextPeriod(cm.period()) }

func (cm *common) period() time.Duration { return min(cm.Timeouts().Heartbeat(), PollInterval) }

// runClock derives the run time from Config.Clock. The run time stops while this process is paused.
// Failure detectors use it, because the messages of peers and clients may be waiting after a pause.
// Leases, and a successor's wait for the old one, use Config.Clock, because they must count pauses.
type runClock struct {
	periodBegan time.Duration // 0 until BeginPeriod is first called
	lastRead    time.Duration
	paused      time.Duration // total duration of the detected pauses
	resumed     time.Duration // the run time of the last pause that exceeded the failure timeout; 0 if none
}

// runTime returns the current run time. The caller must hold mu.
func (cm *common) runTime() time.Duration { return cm.runTimeAt(cm.Clock()) }

// runTimeAt is like runTime for a caller that has just read Config.Clock.
func (cm *common) runTimeAt(now time.Duration) time.Duration {
	c := &cm.run
	heartbeat := cm.Timeouts().Heartbeat()

	// A period that is more than a heartbeat overdue shows that the process was paused.
	if late := now - c.periodBegan - heartbeat; c.periodBegan != 0 && late > heartbeat {
		c.periodBegan = now
		c.paused += min(late, now-c.lastRead) // the run time never decreases
		if late > cm.Timeouts().Failure() {
			c.resumed = now - c.paused
		}
	}

	c.lastRead = now
	return now - c.paused
}

// RunTime reads a clock that stops while this process is paused.
func (m *State) RunTime() time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.runTime()
}

// PreVoteTimeout returns how long to wait for a peer's response to a pre-vote.
func (m *State) PreVoteTimeout() time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.Timeouts().PreVote(max(m.rtt, m.longestPeerRTT()))
}

// SuccessorPingTimeout returns how long a member may take to reach a candidate for a handover.
func (m *State) SuccessorPingTimeout() time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()

	// At a primary, m.rtt is left from its predecessor, which may have been slow. That would
	// lengthen a graceful stop beside a hung backup.
	if m.primary() != nil {
		return m.Timeouts().SuccessorPing(m.longestPeerRTT())
	}
	return m.Timeouts().SuccessorPing(m.rtt)
}

// longestPeerRTT returns the longest round-trip time to this replica's backups, or 0 without any.
func (m *State) longestPeerRTT() (rtt time.Duration) {
	for _, p := range m.role.peers() {
		rtt = max(rtt, p.RTT())
	}
	return rtt
}
