package member

import (
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

// Breaker finds streaming calls that are to be broken (S10, S15), and breaks them.
type StreamReaper struct {
	pr    *Primary
	began time.Duration // the reign: who couldn't reach a backup has its time from then on
	// Since when a joiner waits for calls whose handlers can't be entered again; 0: none does.
	blockedSince time.Duration
	lastCheck    time.Duration // last
}

// Breaks are streaming calls at whose other end nobody is, and whether all are to go that keep a
// replica from joining.
type StreamAborts struct {
	Calls []orderstate.MessageID
	Join  bool
}

// Due returns what is to be broken now.
func (r *StreamReaper) Due() (due StreamAborts) {
	m := r.pr.m
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.Clock()
	if !r.pr.serving || now-r.lastCheck < HeartbeatInterval { // there may be thousands of sessions
		return due
	}
	r.lastCheck = now
	add := func(s orderstate.Session, calls []orderstate.SeqNum) {
		for _, q := range calls {
			due.Calls = append(due.Calls, orderstate.MessageID{Session: s, SeqNum: q})
		}
	}
	for cs := range m.clients.attached {
		add(cs.session, m.clients.pruneAbandoned(cs.session))
		if cs.ticks.isFresh(now) {
			continue
		}
		if run := m.Executor.RunningStreams(cs.session); cs.ticks.checkTimeout(now, len(run) > 0) {
			add(cs.session, run)
		}
	}
	for s, since := range m.clients.absent {
		if now-max(since, r.began) > orphanStreamTimeout {
			add(s, m.Executor.RunningStreams(s))
		}
	}
	switch {
	case m.blockedSnapshots == 0 && !r.pr.Tracker.wantsBarrier():
		r.blockedSince = 0
	case r.blockedSince == 0:
		r.blockedSince = now
	case now-r.blockedSince > streamDrainTimeout:
		due.Join, r.blockedSince = true, 0
	}
	return due
}

// IsNone says whether nothing is to be done.
func (d StreamAborts) IsEmpty() bool { return len(d.Calls) == 0 && !d.Join }

// Break orders the ends of calls, and a mark behind those of a joiner's, all in one turn, for which
// it waits.
func (r *StreamReaper) Abort(due StreamAborts) {
	pr := r.pr
	_, _ = pr.controlTurn(pr.m.ctx, func(at int64) (o orderstate.OrderInfo, push bool) {
		breaks := func(calls []orderstate.MessageID, cause orderstate.Cause) {
			for _, id := range calls {
				ordered, v, moved := pr.state.OrderAbort(id.Session, id.SeqNum, cause, at)
				if v == orderstate.Fresh {
					pr.m.executeControl(ordered)
					o, push = ordered, push || moved.Push
				}
			}
		}
		breaks(due.Calls, orderstate.CallerGone)
		if !due.Join {
			return o, push
		}
		method, calls := pr.m.Executor.NonResumableStreams()
		pr.m.Log.Warn("broke streaming calls, so that a replica can join: it can't enter their handlers again",
			"method", method, "calls", len(calls))
		breaks(calls, orderstate.ReplicaJoins)
		o, _, _ = pr.state.OrderBarrier(at)
		pr.m.executeControl(o)
		return o, true
	})
}

// ticks are what a source sends while it has streaming calls. The authority of what these say
// counts from the newest one (S11), and without any the source has gone.
type ticks struct {
	newest uint64
	at     time.Duration // when that was received
	missed time.Duration // since when one should have come; 0: they come
}

// take takes one, and says whether it was waited for.
func (t *ticks) record(n uint64, now time.Duration) (isNew bool) {
	if n <= t.newest {
		return false
	}
	isNew = !t.isFresh(now)
	t.newest, t.at, t.missed = n, now, 0
	return isNew
}

func (t *ticks) isFresh(now time.Duration) bool { return t.newest != 0 && now-t.at < maxTickAge }

// miss says whether none has come for so long, though some should, that the source has gone: its
// connection may be half-open.
func (t *ticks) checkTimeout(now time.Duration, should bool) bool {
	switch {
	case !should:
		t.missed = 0
	case t.missed == 0:
		t.missed = now
	}
	return t.missed > 0 && now-t.missed > orphanStreamTimeout
}
