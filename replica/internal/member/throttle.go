package member

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

// bottleneck is the activity that limits a joiner's progress.
type bottleneck int

const (
	bottleneckNone    bottleneck = iota // slowing down the primary would not help the joiner
	bottleneckReceive                   // the log retained for it reached a quarter, and is still above a sixteenth
	bottleneckReplay
)

// pace is a sample of a joiner's progress, taken at the start of a measurement window.
type pace struct {
	bottleneck bottleneck
	at         time.Duration
	done, last orderstate.OrderNum // the positions of the joiner and of the primary
}

func (p pace) backlog() orderstate.OrderNum { return p.last - min(p.done, p.last) }

// throttle limits the primary to one entry for every two that a joiner processes, so that a backlog
// of n entries ends after at most 2n. The zero value does not limit it.
type throttle struct {
	joiner     *BackupStream
	done       orderstate.OrderNum // the joiner's position when throttling began
	admitted   orderstate.OrderNum // Primary.admitted at that time
	formerRate float64             // entries per second before throttling
	delayed    bool                // a call had to wait in the current window
}

// samplePace returns the joiner's current progress.
func (bs *BackupStream) samplePace(now time.Duration) pace {
	p, timeout := pace{at: now, last: bs.Primary.state.Last()}, bs.Primary.m.Timeouts().Failure()
	switch {
	case !bs.catchingUp:
	case now-bs.receivedAt <= timeout &&
		(bs.pinsLog(4) || bs.pace.bottleneck == bottleneckReceive && bs.pinsLog(16)):
		p.bottleneck, p.done = bottleneckReceive, bs.keptAbove
	case bs.executed < bs.lastAtConnect:
		// The speed of old entries does not predict that of new ones, and a disconnected joiner
		// would replay them again.
	case bs.peer.stage == stageRestored && now-bs.progressAt <= timeout+bs.turns.longest && !bs.paused:
		p.bottleneck, p.done = bottleneckReplay, bs.executed
	}
	return p
}

// checkPace starts and stops throttling for a joiner. It returns an error if the joiner would hold
// the group below a quarter of its former rate.
func (tr *Tracker) checkPace(bs *BackupStream, now time.Duration) error {
	t, before, current := &tr.throttle, bs.pace, bs.samplePace(now)
	if current.bottleneck != before.bottleneck {
		bs.pace = current
		if tr.stopThrottle(bs); current.bottleneck == bottleneckReceive { // the log may fill up within a window
			tr.startThrottle(bs, before)
		}
		return nil
	}
	elapsed := now - before.at
	if current.bottleneck == bottleneckNone || elapsed < 4*(tr.m.Timeouts().Failure()+bs.turns.longest) {
		return nil
	}
	bs.pace = current
	switch {
	case t.joiner == bs:
		if rate := float64(current.done-before.done) / elapsed.Seconds(); t.delayed && rate/2 < t.formerRate/4 {
			return fmt.Errorf("replica: joiner is too slow: %s processes %.1f entries/s, and the group ordered %.1f",
				bs.Member.Name, rate, t.formerRate)
		}
		t.delayed = false
	case current.last > before.last && 10*current.backlog() > 9*before.backlog():
		tr.startThrottle(bs, before)
	}
	return nil
}

// startThrottle throttles calls for bs, unless they are already throttled for another joiner. The
// group's former rate is measured from the sample before.
func (tr *Tracker) startThrottle(bs *BackupStream, before pace) {
	if tr.throttle.joiner != nil {
		return
	}
	elapsed := max(bs.pace.at-before.at, tr.m.Timeouts().Failure())
	tr.throttle = throttle{joiner: bs, done: bs.pace.done, admitted: tr.pr.admitted(),
		formerRate: float64(bs.pace.last-before.last) / elapsed.Seconds()}
	tr.m.logThrottled(slog.LevelInfo, "throttling calls until a joiner has caught up", "joiner", bs.Member.String(),
		"backlog", uint64(bs.pace.backlog()))
}

// stopThrottle ends throttling if bs is its cause.
func (tr *Tracker) stopThrottle(bs *BackupStream) {
	if tr.throttle.joiner == bs {
		tr.throttle = throttle{}
		tr.m.notify(changes{acked: true})
	}
}

// admitted returns the number of entries plus the number of admitted, unfinished requests.
func (pr *Primary) admitted() orderstate.OrderNum {
	return pr.state.Last() + orderstate.OrderNum(len(pr.arriving))
}

// mustDelay reports whether a new request must wait for another replica.
func (tr *Tracker) mustDelay() bool {
	t := &tr.throttle
	if t.joiner != nil {
		done := max(t.done, t.joiner.samplePace(tr.m.Clock()).done)
		if done < tr.m.Executor.Executed() && tr.pr.admitted() >= t.admitted+(done-t.done)/2 {
			t.delayed = true
			return true
		}
	}
	return tr.draining != nil
}

// awaitThrottle delays a new request while a joiner or the last backup needs time to catch up.
func (r *Request) awaitThrottle(ctx context.Context, pr *Primary) error {
	admissible := func() bool { return pr.isOver() || !pr.Tracker.mustDelay() || pr.isKnown(r) }
	if pr.m.awaitDisk(ctx, admissible) != nil || pr.isOver() {
		return WaitError(ctx)
	}
	return nil
}
