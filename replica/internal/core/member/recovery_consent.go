package member

import (
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
)

// checkVersion notes whether a replica of another version logged entries for which a replay may run
// a handler. Every version applies the outcome of an ordinary handler in the same way.
func (rec *Recovery) checkVersion(version string, entries []orderstate.Ordered) {
	mayDiffer := func(o orderstate.Ordered) bool {
		return o.OrderNum > rec.past.Executed && rec.m.Executor.App().MayRunHandler(o.OrderInfo, rec.backup.History())
	}
	if version != rec.m.version() && slices.ContainsFunc(entries, mayDiffer) {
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
