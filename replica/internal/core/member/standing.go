package member

import (
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// Standing returns the conditions that currently limit this replica's roles.
func (m *State) Standing() membership.Standing {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.standing()
}

// standing returns the conditions that currently limit this replica's roles.
func (m *State) standing() membership.Standing {
	s := membership.Quarantined.If(m.Quarantined()) |
		membership.NeverPrimary.If(m.NeverPrimary.Load()) |
		membership.JournalFailed.If(m.journalFailed) |
		membership.Stopping.If(m.stopping) |
		membership.Passive.If(m.Standby != SemiActive)
	if bk := m.backup(); bk != nil {
		// Without a stream to the primary, use the lag that was measured when the last one ended.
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
func (m *State) SetNeverPrimary(never bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.NeverPrimary.Store(never)
	m.upstream.scheduleAck()
}

// fault completes the sentence "The replica is ..." with the reason why it cannot serve without an
// operator. It returns "" if there is none. A serving primary can have one.
func (m *State) fault() string {
	// A journal is known to have had a stable entry that this replica lacks and cannot fetch.
	if p := m.unobtainableProof(); !p.IsZero() {
		return describeProof(p)
	}
	if t := m.takeover(); t != nil {
		if names := t.absentPeers(); len(names) > 0 {
			return "waiting for an operator to start the in-sync replicas whose journals may be newer: " +
				strings.Join(names, ", ")
		}
	}
	return m.standing().Faults().String()
}

// AnnounceFault sends clients the replica's fault if it has one, or if it had one at the previous
// call. It returns the fault for the next call.
func (m *State) AnnounceFault(previous string) string {
	m.mu.Lock()
	defer m.mu.Unlock()
	fault := m.fault()
	if fault != "" || previous != "" {
		for _, cs := range m.clients.bySession {
			cs.out.enqueue().Fault = &fault
		}
	}
	return fault
}

// faultError returns the error with which this replica refuses a client's session stream because of
// a fault, so that the client can report the cause. It returns nil if the replica has no fault, or
// serves despite it. The caller must hold mu.
func (m *State) faultError() error {
	// A serving primary accepts clients even with a fault, such as a failed journal. The exception
	// is a refuted primary: its log is known to lack stable entries, so its state is out of date.
	pr := m.servingPrimary()
	if pr != nil && !pr.refuted {
		return nil
	}

	fault := m.fault()
	if fault == "" {
		return nil
	}
	return status.Errorf(codes.Unavailable, "understudy: this replica is %s (see understudyctl status)", fault)
}
