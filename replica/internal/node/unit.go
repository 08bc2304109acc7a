package node

import (
	"math"
	"time"

	"github.com/understudy-rpc/understudy/internal/tables"
)

// unitPrimary implements replay.Primary.
type unitPrimary struct{ n *Node }

// Rows implements replay.Primary.
func (u unitPrimary) Rows() *tables.DB { return u.n.Member().Executor.Rows() }

// Schedule implements replay.Primary.
func (u unitPrimary) Schedule() (nextUs int64, isBusy bool) {
	m := u.n.Member()
	if m == nil {
		return math.MaxInt64, false
	}

	timerUs, hasDue := u.n.timers.Schedule()
	return min(timerUs, m.Executor.NextTimeout()), hasDue || m.Executor.Outbox().Calls > 0
}

// SkipTime implements replay.Primary.
func (u unitPrimary) SkipTime(d time.Duration) {
	if m := u.n.Member(); m != nil {
		m.SkipTime(d)
		m.Executor.CheckTimeouts()
	}
}
