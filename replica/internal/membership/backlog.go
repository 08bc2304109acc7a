package membership

import (
	"math"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

// backlogInterval is the time between samples of a backup's backlog. A backup that is this far
// behind the primary limits the rate of calls.
const backlogInterval = 500 * time.Millisecond

// backlog limits the entries that an in-sync backup has yet to execute. Under overload the primary
// never idles, so a backup that is only slightly slower would fall behind until it is evicted.
type backlog struct {
	sampledAt      time.Duration
	done, executed orderstate.OrderNum // the positions of the backup and of the primary at that time
	window         orderstate.OrderNum // the allowed difference, or 0 for no limit
	formerRate     float64             // the primary's entries per second without the limit
}

// sampleBacklog adjusts the window of p. executed is the primary's last executed entry.
//
// A backup that would hold the group below a quarter of its former rate is faulty rather than
// overloaded, so it gets no window.
func (p *Peer) sampleBacklog(executed orderstate.OrderNum, now time.Duration) {
	b, done := &p.stream.backlog, p.stream.report.Executed
	elapsed := now - b.sampledAt
	if elapsed < backlogInterval {
		return
	}
	if b.window == 0 {
		b.formerRate = float64(executed-b.executed) / elapsed.Seconds()
	}
	switch progress := done - b.done; {
	case done >= b.executed || !p.isExecuting() || float64(progress)/elapsed.Seconds() <= b.formerRate/4:
		b.window = 0
	case b.window == 0:
		b.window = max(executed-done, progress)
	default: // shrink it slowly, or the backlog of each checkpoint would add to that of the last
		b.window = max(b.window-min(b.window, progress/16), progress)
	}
	b.sampledAt, b.done, b.executed = now, done, executed
}

// isExecuting reports whether p is an in-sync backup that executes the log as it arrives.
func (p *Peer) isExecuting() bool {
	r := &p.stream.report
	return p.IsAvailable() && !p.standing.Has(Passive) && !p.standing.Has(Quarantined) && !r.Paused && !r.Resyncing
}

// Credit returns how many more calls the primary may start before a backup has executed more, and
// whether there is such a limit. executed is the primary's last executed entry.
func (tr *Tracker) Credit(executed orderstate.OrderNum) (calls int, limited bool) {
	calls, tr.slowest = math.MaxInt, nil
	for _, p := range tr.Peers {
		if s := &p.stream; s.backlog.window > 0 && p.isExecuting() {
			if n := int(min(s.report.Executed, executed)+s.backlog.window) - int(executed); n < calls {
				calls, tr.slowest = n, p
			}
		}
	}
	return calls, tr.slowest != nil
}
