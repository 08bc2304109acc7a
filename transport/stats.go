package transport

import (
	"sync/atomic"

	"github.com/understudy-rpc/understudy/internal/source"
)

// Stats is a snapshot of one connection: its primary, epoch and session, the size of its retry
// buffer and one-way queue, and its counts of calls, retries, failovers and rejected replies.
type Stats = source.Stats

// A Monitor reads what one ClientConn counts: give it to WithMonitor. The zero value is ready. It
// may be used concurrently, and after the ClientConn was closed.
type Monitor struct {
	client atomic.Pointer[client]
}

// Stats returns what was counted until now; zeros for a Monitor that no ClientConn has.
func (m *Monitor) Stats() Stats {
	c := m.client.Load()
	if c == nil {
		return Stats{}
	}
	s := c.source.Stats()
	s.Calls = c.calls.Load()
	return s
}
