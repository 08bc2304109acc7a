package executor

import "slices"

// HasPendingWork reports whether there is work that MarkPendingWork would mark, or a session that
// it would retire. It changes nothing, so a serving primary may call it. now is Loss.Now.
func (m *Machine) HasPendingWork(now int64) bool {
	// Check the handlers before the rows, in which one that ends meanwhile leaves its work.
	if m.HasOpenTurns() || slices.ContainsFunc(m.streams.all(), (*Stream).isRunning) {
		return true
	}
	for range m.markedRows(Loss{Now: now, Protocol: m.Protocol()}) {
		return true
	}
	return len(m.caller.ActiveSessions()) > 0
}
