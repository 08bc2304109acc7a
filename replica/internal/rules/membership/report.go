package membership

import (
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

// A Report is what a peer says about itself in each message to the primary.
type Report struct {
	Standing     Standing
	Restored     bool                // it has a state
	Executed     orderstate.OrderNum // its last executed entry
	LogFull      bool                // its log is three quarters full
	Resyncing    bool                // it has yet to compare or replace its state after a mismatch
	NeedsBarrier bool                // open streaming calls block its snapshot
	Receiving    bool                // bulk data is arriving from the primary
	DiskLatency  time.Duration       // of its journal writes; 0 if unknown
	Synced       orderstate.OrderNum // the last entry that its journal has synced; only at journal.Async

	BlockedClients int           // see Tracker.BlockedClients
	Verdict        time.Duration // see Races.Verdict

	Paused     bool // the service's Snapshot or Restore is running, so it executes nothing
	WantsPause bool // it asks for permission to run a routine one

	// A joiner confirms the receipt of the log, so that the primary can compact it. A receipt is
	// not an acknowledgement, and never advances the stable point.
	CatchingUp    bool                // it has yet to replay its spool
	Received      orderstate.OrderNum // the last entry in its spool, or in its log after catching up
	ReceivedBytes uint64              // shows progress within a large request
	Sent          orderstate.OrderNum // set by the primary: the last entry that it has sent
}

// Report records the status that a backup or joiner sends with each message to the primary. It
// updates the times from which the primary later detects a silent or stalled peer. executed is the
// primary's last executed entry.
func (tr *Tracker) Report(p *Peer, next Report, executed orderstate.OrderNum, now time.Duration) (r Result) {
	s := &p.stream
	last := &p.stream.report

	// A joiner that was evicted repeatedly must stay healthy for a while before it is admitted. A
	// long silence restarts that time.
	if now-s.lastRecv > tr.timeouts.Failure() {
		s.lapsedAt = now
	}
	s.lastRecv = now

	// A stall is measured from progressAt. The peer can execute only once it has restored a state.
	if !s.hasState && next.Restored {
		s.hasState = true
		s.progressAt = now
		p.stage = max(p.stage, Restored)
	}

	// Measure the primary's slowest entry. The peer may take that much longer without counting as
	// stalled, until it has executed that entry.
	s.turns.observe(now, executed, tr.order.Last())
	s.turns.forget(next.Executed, tr.order.Last())

	// A backup is evicted if its execution stalls. One that has nothing to execute, has just
	// returned from Snapshot or Restore (Paused), or waits for a new state has not stalled.
	keepsUp := next.Executed > last.Executed || next.Executed >= executed
	hasResumed := last.Paused && !next.Paused
	awaitsState := next.Standing.Has(Quarantined) && next.Resyncing

	// Nor has one that has executed all that it holds, and is still receiving a large request.
	held, _ := tr.order.Acknowledged(p.ID)
	awaitsRequest := next.Receiving && next.Executed >= held
	if keepsUp || hasResumed || awaitsState || awaitsRequest {
		s.progressAt = now
	}

	if next.Paused {
		s.pausedAt = now
	}
	if p.IsJoining() {
		tr.recordReceipt(p, next, &r)
	}

	// r.Peers wakes the code that waits for a change in a peer's condition.
	becameFull := next.LogFull && !last.LogFull
	r.Peers = becameFull || next.Standing != p.standing || next.Resyncing != last.Resyncing

	next.Executed = max(next.Executed, last.Executed)
	s.report = next
	p.standing = next.Standing
	tr.sampleBacklog(p, executed, now)
	tr.permitPause(p, &r)
	return r
}

// recordReceipt records, from a joiner's report, how much of the log it has received, and whether
// it has caught up. A joiner buffers the entries that arrive while it restores a checkpoint, and is
// catching up until it has executed them.
func (tr *Tracker) recordReceipt(p *Peer, next Report, r *Result) {
	s := &p.stream

	// Once it has caught up, stop delaying calls for it, and send it each new entry as to a backup.
	if s.catchingUp && next.Restored && !next.CatchingUp {
		s.catchingUp = false
		s.caughtUpAt = s.lastRecv
		s.diskLag = diskLag{} // UpdateQuorum times its acknowledgements from now on
		tr.stopThrottle(p, r)
		r.add(Stream, p, nil)
	}

	// The primary compacts its log up to the receipt, which must therefore neither decrease nor
	// exceed what was sent.
	received := max(s.received, min(next.Received, next.Sent))

	// CheckJoiners drops a joiner that stops receiving. One that has everything, or is in the
	// middle of a large request, has not stopped.
	hasMoreBytes := next.Receiving || next.ReceivedBytes > s.report.ReceivedBytes
	if received > s.received || received == next.Sent || hasMoreBytes {
		s.receivedAt = s.lastRecv
	}

	// A joiner that is catching up acknowledges nothing, so only its receipts reveal a thin link.
	if s.catchingUp {
		s.diskLag.observe(received, tr.Quorum(), s.lastRecv)
	}

	s.received = received
	r.Compactable = true
	r.Progress = true
}

// permitPause lets one replica at a time pause. A paused backup cannot take over promptly, and all
// replicas see the same log, so they would start their routine checkpoints together. Safety does
// not depend on the permission. To pause is to stop executing for a Snapshot or Restore. ownPause
// is set while the primary does so.
func (tr *Tracker) permitPause(p *Peer, r *Result) {
	if s := &p.stream; !s.report.WantsPause {
		s.mayPause = false
	} else if !s.mayPause && !tr.ownPause && !tr.isOtherPaused(p) {
		s.mayPause = true
		r.add(PermitPause, p, nil)
	}
}

// isOtherPaused reports whether an in-sync backup other than p is paused or has permission to
// pause. p may be nil.
func (tr *Tracker) isOtherPaused(p *Peer) bool {
	return tr.Peers.has(func(q *Peer) bool {
		mayBePaused := q.stream.mayPause || q.stream.report.Paused
		return q != p && q.stage == InSync && mayBePaused
	})
}

// BeginOwnPause reports whether the primary may pause. If so, no backup may until EndOwnPause.
func (tr *Tracker) BeginOwnPause(overdue bool) bool {
	tr.ownPause = overdue || !tr.isOtherPaused(nil)
	return tr.ownPause
}

// EndOwnPause ends the primary's pause.
func (tr *Tracker) EndOwnPause() { tr.ownPause = false }

// turnTimer measures the primary's slowest entry. A backup may need as long for the same entry.
//
// A busy group's backup never reaches the end of the log, so the timer forgets in rounds. A round
// ends when the backup has executed the entry that was the last at its start.
type turnTimer struct {
	executed orderstate.OrderNum
	since    time.Duration // when executed last advanced, or the primary was idle

	target  orderstate.OrderNum // the entry that ends the current round
	current time.Duration       // the slowest entry of the current round
	earlier time.Duration       // the slowest entry of the previous round
}

// longest returns the duration of the slowest entry that the backup may not have executed.
func (t *turnTimer) longest() time.Duration { return max(t.current, t.earlier) }

// forget drops the measurements of entries that the backup has executed, which are those up to
// done. last is the end of the log.
func (t *turnTimer) forget(done, last orderstate.OrderNum) {
	if done >= last {
		t.current = 0
	}
	if done >= t.target {
		t.earlier = t.current
		t.current = 0
		t.target = last
	}
}

// observe records the primary's last executed entry and the end of its log. The timer runs while
// the primary has entries to execute and finishes none.
func (t *turnTimer) observe(now time.Duration, executed, last orderstate.OrderNum) {
	if executed != t.executed || executed >= last || t.since == 0 {
		t.executed = executed
		t.since = now
	}
	t.current = max(t.current, now-t.since)
}
