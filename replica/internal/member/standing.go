package member

import "github.com/understudy-rpc/understudy/replica/internal/membership"

// Standing returns the conditions that currently limit this replica's roles.
func (m *Member) Standing() membership.Standing {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.standing()
}

func (m *Member) standing() membership.Standing {
	s := membership.Quarantined.If(m.Quarantined()) |
		membership.NeverPrimary.If(m.NeverPrimary.Load()) |
		membership.Passive.If(m.Standby != SemiActive)
	if bk := m.backup(); bk != nil {
		lag := bk.lag
		if m.upstream != nil {
			lag = m.upstream.lag.lag
		}
		s |= membership.LogIncomplete.If(bk.mayBeIncomplete() || bk.isBehind()) |
			membership.Lagging.If(lag > m.Timeouts().Failure())
	}
	return s
}

// SetNeverPrimary sets or clears the never-primary mark, and reports it to the primary.
func (m *Member) SetNeverPrimary(never bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.NeverPrimary.Store(never)
	m.upstream.scheduleAck()
}
