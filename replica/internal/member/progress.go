package member

import (
	"errors"
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

// This file has what becomes of a replica that is heard, and holds all, and doesn't execute:
// heartbeats aren't progress. Such a backup leaves in-sync; such a primary ends, if another replica
// has got further.

var (
	errHangs = fmt.Errorf(
		"replica: another replica has executed more, and nothing was executed here for %v: a handler hangs",
		executeSilence,
	)
	errFull  = errors.New("replica: it holds more messages that it hasn't executed than a log may have")
	errLacks = fmt.Errorf("replica: calls wait for it, and what it holds of the order hasn't grown for %v",
		executeSilence)
	errOwes = fmt.Errorf("replica: the log is nearly full, since it hasn't acknowledged for %v what was ordered",
		fullSilence)
)

// stuck says why a follower that is heard can't stay: it executes nothing though there is something
// to execute; or what it hasn't executed is more than a log may have; or it holds up the log of
// all. A slow one that moves stays.
func (rs *Roster) stuck(f *Follower, now time.Duration) error {
	if f.peer.stage == empty || f.since == 0 {
		return nil
	}
	limit := executeSilence
	if rs.gives(f) || f.resyncing {
		f.gave = now
	}
	if f.gave != 0 && now-f.gave <= executeSilence {
		limit += TransferSilence // its Snapshot took a turn, and it has to catch up
	}
	held, _ := rs.l.primary.Acknowledged(f.peer.id)
	switch {
	case !rs.idles(f) && f.executed < rs.m.Machine.Executed() && now-f.moved > limit:
		return errHangs
	case f.full && f.executed < rs.l.primary.Stable() || held > f.executed+maxLog:
		return errFull
	}
	return f.lags(rs.l, held, now)
}

// lags says why calls are about to wait for a follower that holds the order up to held: the log is
// three quarters full, and for a while it hasn't acknowledged what was ordered by then, which is
// noted here. Or they wait already, since the gate does, for a passive one that comes to hold no
// more: what it lacks may be forgotten here, and a state is only given once the gate is open.
func (f *Follower) lags(l *Leading, held orderstate.OrderNum, now time.Duration) error {
	owes, limit, why := l.primary.Last(), fullSilence, errOwes
	waits := !l.gate && l.Roster.idles(f)
	if waits {
		owes, limit, why = min(held+1, owes), executeSilence, errLacks
	}
	switch {
	case !f.peer.stage.isRequired() || !waits && l.primary.History().Logged() < l.m.Memory.ForLog()/4*3:
		f.owes = 0
	case f.owes == 0 || held >= f.owes:
		f.owes, f.owesSince = owes, now
	case now-f.owesSince > limit:
		return why
	}
	return nil
}

// gives says whether a follower is giving a joiner its snapshot.
func (rs *Roster) gives(f *Follower) bool {
	return rs.peers.contains(func(p *peer) bool {
		return p.stage == empty && p.stream != nil && p.stream.donor == f.peer.member.Name
	})
}

// Gone lists the members that aren't there, or don't move. began is when the epoch did: peers that
// answered have Silence to open their streams. Members that the floor needs are retained instead.
func (rs *Roster) Gone(began time.Duration) []Leaving {
	rs.m.mu.Lock()
	defer rs.m.mu.Unlock()
	var gone []Leaving
	now := rs.m.Clock()
	for _, p := range rs.peers {
		f := p.stream
		switch {
		case p.stage != inSync: // its removal must come after it was added
		case p.hasLeft(rs.m.view):
			gone = append(gone, Leaving{p.member, errLeft})
		case f != nil && now-f.heard > Silence,
			f == nil && p.retained,
			f == nil && p.lost != 0 && now-p.lost > Reconnect,
			f == nil && p.lost == 0 && now-began > Silence:
			gone = append(gone, Leaving{p.member, errSilent})
		case f != nil:
			if err := rs.stuck(f, now); err != nil {
				gone = append(gone, Leaving{p.member, err})
			}
		}
	}
	return rs.applyFloor(gone, now)
}

// DropSilent cuts the joiners that aren't heard, or don't move: one that is counted holds up the
// stable point.
func (rs *Roster) DropSilent() {
	rs.m.mu.Lock()
	defer rs.m.mu.Unlock()
	now := rs.m.Clock()
	for _, p := range rs.peers {
		f := p.stream
		if f == nil || !f.joins() {
			continue
		}
		limit := joinSilence
		if p.stage >= counted {
			limit = Silence
		}
		why := rs.stuck(f, now)
		if now-f.heard > limit {
			why = errSilent
		}
		if why != nil {
			rs.drop(f, why)
		}
	}
}
