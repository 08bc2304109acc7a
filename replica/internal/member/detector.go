package member

import "time"

// Tick must be called at least once per heartbeat interval; a longer gap counts as a pause of this
// process. It also renews the lease of a primary that has no backups to do so.
func (m *Member) Tick() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.lastTick = m.detectorTime()
	if pr := m.primary(); pr != nil {
		pr.renewFromEchoes(m.lastTick)
	}
}

// UntilTick returns the time until the next tick, at which the periodic tasks of the process run.
func (cm *common) UntilTick() time.Duration { return cm.Clock.UntilTick(cm.tickInterval()) }

func (cm *common) tickInterval() time.Duration { return min(cm.Timeouts().Heartbeat(), PollInterval) }

// detectorTime returns the clock's reading for a failure detector. If this process was paused, it
// first excludes the pause from the silence of peers and clients, whose messages may be waiting.
// Leases, and a successor's wait for the old one, always count pauses.
func (m *Member) detectorTime() time.Duration {
	now, heartbeat := m.Clock(), m.Timeouts().Heartbeat()
	if late := now - m.lastTick - heartbeat; m.lastTick != 0 && late > heartbeat {
		m.lastTick = now
		m.excludePause(late, now)
	}
	return now
}

func (m *Member) excludePause(pause, now time.Duration) {
	shift := func(times ...*time.Duration) {
		for _, t := range times {
			if *t != 0 {
				*t = min(*t+pause, now)
			}
		}
	}
	m.paused += pause
	shift(&m.writeBegan, &m.contact.strandedAt)
	if m.upstream != nil {
		shift(&m.upstream.lastRecv)
	}
	if m.suspicion != nil {
		shift(&m.suspicion.waitingSince)
	}
	if pr := m.primary(); pr != nil {
		shift(&pr.stalledSince, &pr.Tracker.began)
	}
	for _, p := range m.role.peerSet() {
		shift(&p.lost)
		if bs := p.stream; bs != nil {
			shift(&bs.lastRecv, &bs.progressAt, &bs.ackTargetAt, &bs.receivedAt)
		}
	}
	for cs := range m.clients.attached {
		shift(&cs.ticks.missed, &cs.fetchingSince)
	}
	for s, since := range m.clients.absent {
		m.clients.absent[s] = min(since+pause, now)
	}
}

// RunTime reads a clock that stops while this process is paused.
func (m *Member) RunTime() time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.detectorTime()
	return now - m.paused
}

// PreVoteTimeout returns how long to wait for a peer's response to a pre-vote.
func (m *Member) PreVoteTimeout() time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	rtt := m.rtt
	for _, p := range m.role.peerSet() {
		rtt = max(rtt, p.rtt)
	}
	return m.Timeouts().PreVote(rtt)
}

// extendReconnect restarts a disconnected member's time to reopen its stream, once per stream. A
// backup pings the primary first, which on a slow link uses most of that time.
func (ps peerSet) extendReconnect(incarnation uint64, now time.Duration) {
	for _, p := range ps {
		if p.member.Incarnation == incarnation && p.lost != 0 && !p.pinged {
			p.lost, p.pinged = now, true
		}
	}
}
