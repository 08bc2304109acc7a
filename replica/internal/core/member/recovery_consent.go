package member

import (
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
)

// checkVersion notes whether a replica of another version logged entries that a replay executes.
func (rec *Recovery) checkVersion(version string, entries []orderstate.Ordered) {
	if version != rec.m.version() && len(entries) > 0 && entries[len(entries)-1].OrderNum > rec.past.Executed {
		rec.otherVersion = &version
	}
}

// requireConsent quarantines the replica if the recovered log is another version's.
func (rec *Recovery) requireConsent() {
	if m, logged := rec.m, rec.otherVersion; logged != nil {
		m.Quarantine.Use(func(q *verify.Quarantine) { q.RequireConsent(rec.past.Executed+1, *logged, m.version()) })
		m.notify(changes{state: true})
	}
}

// AcceptReplay lets the replica replay another version's log, and reports whether it was waiting
// for that consent.
func (m *State) AcceptReplay() (required bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.Quarantine.Use(func(q *verify.Quarantine) { required = q.Consent() })
	m.quarantineChanged()
	return required
}
