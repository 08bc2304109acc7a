package member

import (
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

// Breaker finds streaming calls that are to be broken (S10, S15), and breaks them.
type Breaker struct {
	l     *Leading
	began time.Duration // the reign: who couldn't reach a backup has its time from then on
	// Since when a joiner waits for calls whose handlers can't be entered again; 0: none does.
	joins  time.Duration
	looked time.Duration // last
}

// Breaks are streaming calls at whose other end nobody is, and whether all are to go that keep a
// replica from joining.
type Breaks struct {
	Calls []orderstate.MessageID
	Join  bool
}

// Due returns what is to be broken now.
func (b *Breaker) Due() (due Breaks) {
	m := b.l.m
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.Clock()
	if !b.l.gate || now-b.looked < Heartbeat { // there may be thousands of sessions
		return due
	}
	b.looked = now
	add := func(s orderstate.Session, calls []orderstate.SeqNum) {
		for _, q := range calls {
			due.Calls = append(due.Calls, orderstate.MessageID{Session: s, SeqNum: q})
		}
	}
	for a := range m.sources.attached {
		add(a.session, m.sources.deserted(a.session))
		if a.ticks.isYoung(now) {
			continue
		}
		if run := m.Machine.Running(a.session); a.ticks.miss(now, len(run) > 0) {
			add(a.session, run)
		}
	}
	for s, since := range m.sources.absent {
		if now-max(since, b.began) > streamsAlone {
			add(s, m.Machine.Running(s))
		}
	}
	switch {
	case m.giving == 0 && !b.l.Roster.wantsMark():
		b.joins = 0
	case b.joins == 0:
		b.joins = now
	case now-b.joins > streamsJoin:
		due.Join, b.joins = true, 0
	}
	return due
}

// IsNone says whether nothing is to be done.
func (d Breaks) IsNone() bool { return len(d.Calls) == 0 && !d.Join }

// Break orders the ends of calls, and a mark behind those of a joiner's, all in one turn, for which
// it waits.
func (b *Breaker) Break(due Breaks) {
	l := b.l
	_, _ = l.ownTurn(l.m.ctx, func(at int64) (o orderstate.OrderInfo, push bool) {
		breaks := func(calls []orderstate.MessageID, why orderstate.Cause) {
			for _, id := range calls {
				ordered, v, moved := l.primary.OrderAbort(id.Session, id.SeqNum, why, at)
				if v == orderstate.Fresh {
					l.m.own(ordered)
					o, push = ordered, push || moved.Push
				}
			}
		}
		breaks(due.Calls, orderstate.CallerGone)
		if !due.Join {
			return o, push
		}
		method, calls := l.m.Machine.Stays()
		l.m.Log.Warn("broke streaming calls, so that a replica can join: it can't enter their handlers again",
			"method", method, "calls", len(calls))
		breaks(calls, orderstate.ReplicaJoins)
		o, _, _ = l.primary.OrderBarrier(at)
		l.m.own(o)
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
func (t *ticks) take(n uint64, now time.Duration) (news bool) {
	if n <= t.newest {
		return false
	}
	news = !t.isYoung(now)
	t.newest, t.at, t.missed = n, now, 0
	return news
}

func (t *ticks) isYoung(now time.Duration) bool { return t.newest != 0 && now-t.at < tickLasts }

// miss says whether none has come for so long, though some should, that the source has gone: its
// connection may be half-open.
func (t *ticks) miss(now time.Duration, should bool) bool {
	switch {
	case !should:
		t.missed = 0
	case t.missed == 0:
		t.missed = now
	}
	return t.missed > 0 && now-t.missed > streamsAlone
}
