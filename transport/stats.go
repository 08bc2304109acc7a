package transport

import (
	"sync/atomic"
)

// Stats is a snapshot of a connection's state and its cumulative counters.
type Stats struct {
	// Primary is the name of the current primary, or "" if it is unknown.
	Primary string
	// Epoch is the latest epoch that the client has acknowledged.
	Epoch uint64
	// Session is the session's number, or 0 while no session is open.
	Session uint64
	// Retained is the size of the retry buffer, in bytes.
	Retained int
	// OneWayQueued is the number of one-way calls that were accepted and have not finished.
	OneWayQueued int

	// Calls counts the calls started, and Retries counts their attempts after the first.
	Calls, Retries uint64
	// Fenced counts replies dropped because they were from an older epoch, and Expired counts those
	// dropped because the primary's lease had run out. In both cases the call is retried.
	Fenced, Expired uint64
	// Failovers counts changes of the primary.
	Failovers uint64
	// Malformed counts invalid messages and trailers from replicas.
	Malformed uint64
	// Lost counts sessions that ended with DataLoss.
	Lost uint64
	// OneWayFailed counts one-way calls that failed after they were accepted.
	OneWayFailed uint64
}

// A Monitor reads the statistics of one connection; pass it to [WithMonitor]. The zero value is
// ready to use. It is safe for concurrent use, even after the connection is closed.
type Monitor struct {
	client atomic.Pointer[groupConn]
}

// Stats returns the current statistics, or the zero value if m is not attached to a connection.
func (m *Monitor) Stats() Stats {
	c := m.client.Load()
	if c == nil {
		return Stats{}
	}
	n := &c.client.Counts
	s := Stats{Calls: c.calls.Load(), Retries: n.Retries.Load(), Fenced: n.Fenced.Load(), Expired: n.Expired.Load(),
		Failovers: n.Failovers.Load(), Malformed: n.Malformed.Load(), Lost: n.Lost.Load()}
	s.Primary, s.Epoch, s.Session = c.client.Current()
	s.Retained, s.OneWayQueued, s.OneWayFailed = c.client.Backlog()
	return s
}
