package member

import (
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/replica/internal/membership"
)

// Standing returns the conditions that currently limit this replica's roles.
func (m *Member) Standing() membership.Standing {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.standing()
}

func (m *Member) standing() membership.Standing {
	s := membership.Quarantined.If(m.Quarantined()) |
		membership.NeverPrimary.If(m.NeverPrimary.Load()) |
		membership.JournalFailed.If(m.journalFailed) |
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

// AnnounceFault sends clients the replica's faults if it has any, or if it had some at the previous
// call. It returns them for the next call.
func (m *Member) AnnounceFault(previous membership.Standing) membership.Standing {
	m.mu.Lock()
	defer m.mu.Unlock()
	faults := m.standing().Faults()
	if faults|previous != 0 {
		for _, cs := range m.clients.bySession {
			cs.out.enqueue().Fault = new(faults.String())
		}
	}
	return faults
}

// faultError returns the error for a client that gets no stream from a replica with a fault. It
// returns nil if the replica has none, or is a serving primary.
func (m *Member) faultError() error {
	if faults := m.standing().Faults(); faults != 0 && m.servingPrimary() == nil {
		return status.Errorf(codes.Unavailable, "understudy: this replica is %v (see understudyctl status)", faults)
	}
	return nil
}
