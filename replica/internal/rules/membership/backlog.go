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
	last, previous backlogSample
	window         orderstate.OrderNum // the allowed difference, or 0 for no limit
	formerRate     float64             // the primary's entries per second without the limit
	// wasFull is the result of isFull at the last report. Entries that have become stable since
	// then are no evidence against the backup, which could not execute them before.
	wasFull bool
}

type backlogSample struct {
	at             time.Duration
	done, executed orderstate.OrderNum // the positions of the backup and of the primary
}

// sampleBacklog slows the primary down to the pace of backup p, if p executes more slowly and would
// otherwise fall behind until it is evicted. It sets p's window: the number of entries by which the
// primary may run ahead of p, or 0 for no limit.
//
// It is called for each report from p. executed is the primary's last executed entry.
func (tr *Tracker) sampleBacklog(p *Peer, executed orderstate.OrderNum, now time.Duration) {
	b := &p.stream.backlog
	full := tr.isFull(p)
	b.wasFull = full
	done := p.stream.report.Executed

	// Compare both positions with an earlier sample, once per interval. Do so at once if the log is
	// full and there is no window, because the backup would be evicted in that state.
	from := b.last
	if now-from.at < backlogInterval {
		if !full || b.window > 0 {
			return
		}
		from = b.previous // the last one may be too recent to measure a rate
	}

	elapsed := (now - from.at).Seconds()
	if b.window == 0 {
		b.formerRate = float64(executed-from.executed) / elapsed // the primary's rate without a limit
	}

	// With quorum commit, replies may skip one backup before it has received their entries. Do not
	// wait for that one if it is behind because of its link. That would slow the group down to the
	// link, and keep the lag below the limit at which checkLag evicts the backup.
	isSkipped := p.held < tr.quorum
	hasThinLink := isSkipped && isMostlyInTransit(done, p.held, executed)

	// Do not wait for a backup that manages only a quarter of that rate, which is faulty rather
	// than overloaded, or for one that is not executing, as during a snapshot.
	progress := done - from.done
	keepsUp := done >= from.executed && !full // it is at most one interval behind
	isFaulty := float64(progress)/elapsed <= b.formerRate/4
	switch {
	case keepsUp, hasThinLink, !p.isExecuting(), isFaulty:
		b.window = 0
	case b.window == 0: // allow the present backlog, so that calls slow down but do not stop
		b.window = max(executed-min(done, executed), progress)
	default:
		// Shrink the window slowly, down to what p executes in one interval. Otherwise p would
		// never make up the backlog that each of its checkpoints adds.
		b.window = max(b.window-min(b.window, progress/16), progress)
	}

	b.previous = from
	b.last = backlogSample{now, done, executed}
}

// isFull reports whether the log of p is full because p has yet to execute stable entries.
func (tr *Tracker) isFull(p *Peer) bool {
	return p.stream.report.LogFull && p.stream.report.Executed < tr.order.Stable()
}

// isPaced reports whether the primary keeps to the pace of p. It does not wait for a silent backup,
// which it may be unable to evict.
func (p *Peer) isPaced(now time.Duration) bool {
	b := &p.stream.backlog
	return b.window > 0 && now-b.last.at < 2*backlogInterval && p.isExecuting()
}

// isExecuting reports whether p is an in-sync backup that executes the log as it arrives.
func (p *Peer) isExecuting() bool {
	r := &p.stream.report
	return p.isActive() && !r.Paused && !r.Resyncing
}

// isActive reports whether p is an available backup that is neither passive nor quarantined.
func (p *Peer) isActive() bool {
	return p.IsAvailable() && !p.standing.Has(Passive) && !p.standing.Has(Quarantined)
}

// Credit returns how many more calls the primary may start before a backup has executed more, and
// whether there is such a limit. executed is the primary's last executed entry. Only a paced backup
// sets a limit: one that has fallen behind, and was given a maximum backlog, its window.
func (tr *Tracker) Credit(executed orderstate.OrderNum, now time.Duration) (calls int, limited bool) {
	calls = math.MaxInt
	tr.slowest = nil
	for _, p := range tr.Peers {
		if !p.isPaced(now) {
			continue
		}

		// The primary may run one window ahead of p, but must add nothing to a full log.
		n := int(min(p.stream.report.Executed, executed)+p.stream.backlog.window) - int(executed)
		if tr.isFull(p) {
			n = 0
		}
		if n < calls {
			calls = n
			tr.slowest = p
		}
	}
	return calls, tr.slowest != nil
}
