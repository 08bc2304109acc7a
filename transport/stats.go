package transport

import (
	"maps"
	"slices"
	"sync/atomic"

	"github.com/understudy-rpc/understudy/internal/client"
)

// Stats is a snapshot of a connection's state and its cumulative counters. For a sharded service
// the counters cover all groups, and Primary, Epoch and Session are those of the group that has the
// target's name, if there is one.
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
	// FannedOut counts the ordered requests and stream messages that the client sent to every
	// replica, and Relayed those that it left to the primary to relay; see [WithFanOut].
	FannedOut, Relayed uint64
	// Fenced counts replies dropped because they were from an older epoch; their calls are retried.
	// Expired counts replies that outlasted the primary's lease, as on a slow link. The client
	// accepts such a reply only once the backups are known to hold its call.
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
	client atomic.Pointer[serviceConn]
}

// Stats returns the current statistics, or the zero value if m is not attached to a connection.
func (m *Monitor) Stats() Stats {
	c := m.client.Load()
	if c == nil {
		return Stats{}
	}
	c.mu.Lock()
	s := c.closedStats
	groups := slices.Collect(maps.Values(c.open))
	c.mu.Unlock()
	s.Calls = c.calls.Load()
	s.Primary, s.Epoch, s.Session = c.home.client.Current()
	_, s.OneWayQueued, s.OneWayFailed = c.home.client.Backlog()
	for _, g := range groups {
		s.add(g.client)
		retained, _, _ := g.client.Backlog()
		s.Retained += retained
	}
	return s
}

// add adds the counters of cl.
func (s *Stats) add(cl *client.Client) {
	n := &cl.Counts
	s.Retries += n.Retries.Load()
	s.FannedOut += n.FannedOut.Load()
	s.Relayed += n.Relayed.Load()
	s.Fenced += n.Fenced.Load()
	s.Expired += n.Expired.Load()
	s.Failovers += n.Failovers.Load()
	s.Malformed += n.Malformed.Load()
	s.Lost += n.Lost.Load()
}
