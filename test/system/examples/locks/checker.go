package main

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/test/harness/demo"
)

const (
	// minStall is the time between two renewals from which a woken call may have been late. The
	// primary waits 50 ms for one.
	minStall = 35 * time.Millisecond
	// margin is the time within which a request reaches the primary, unless there is a stall.
	margin = 2 * minStall

	minGracePeriod = 1500 * time.Millisecond
	// reconnectTime is how long a stall can outlast its outage.
	reconnectTime = 1500 * time.Millisecond
	// maxLateness is how long a lease may outlast its term or a grace period.
	maxLateness = time.Second
)

// An interval holds two times since the start of the load.
type interval struct{ From, To time.Duration }

// A grant is one successful call of Acquire for contendedLock.
type grant struct {
	Token     uint64
	Requested time.Duration
	Held      interval // from the reply until the call of Release
}

// An abandonment is a lease of abandonedLock. It was set, and has ended, within these intervals.
type abandonment struct{ Set, Ended interval }

type observations struct {
	Abandoned []abandonment
	Grants    []grant
	Stalls    []interval
	Failovers []interval // each has a change of the primary, which can be too quick for a stall
}

// replicaState is a replica's row of contendedLock.
type replicaState struct {
	Owner string
	Token uint64
}

// isStalled reports whether a stall may have affected the margin that starts at from. A stall has
// effects for as long again, up to a second, because calls back off.
func (o observations) isStalled(from time.Duration) bool {
	return slices.ContainsFunc(o.Stalls, func(s interval) bool {
		return s.From < from+margin && from < s.To+min(s.To-s.From, time.Second)
	})
}

func verify(o observations, states map[string]replicaState, _ string) (v demo.Verdict) {
	slices.SortFunc(o.Grants, func(a, b grant) int { return cmp.Compare(a.Token, b.Token) })
	var last grant
	for _, g := range o.Grants {
		switch {
		case g.Token == last.Token:
			v.Duplicated++
			v.Addf("token %d was granted twice", g.Token)
		case g.Token > last.Token+1:
			v.Duplicated++
			v.Addf("no caller received the tokens between %d and %d", last.Token, g.Token)
		case g.Held.From < last.Held.To:
			v.Duplicated++
			v.Addf("tokens %d and %d held the lock at the same time", last.Token, g.Token)
		}
		last = g
	}
	for _, name := range slices.Sorted(maps.Keys(states)) {
		s := states[name]
		if s == (replicaState{Token: last.Token}) {
			continue
		}
		if s.Token > last.Token {
			v.Duplicated++
		} else {
			v.Lost++
		}
		v.Addf("%s has %+v, want a free lock with token %d", name, s, last.Token)
	}
	verifyOrder(o, &v)
	verifyLeases(o, &v)
	return v
}

// verifyOrder counts a caller that was overtaken as a lost turn. The grants must be sorted.
func verifyOrder(o observations, v *demo.Verdict) {
	var latest grant // of the grants so far that had no stall, the one that was requested last
	for _, g := range o.Grants {
		if g.Requested+margin < latest.Requested && !o.isStalled(g.Requested) {
			v.Lost++
			v.Addf("token %d was requested %v before token %d", g.Token, latest.Requested-g.Requested, latest.Token)
		}
		if g.Requested > latest.Requested && !o.isStalled(g.Held.From-margin) {
			latest = g
		}
	}
	if latest.Token == 0 {
		v.Lost++ // a run that shows nothing must not pass
		v.Addf("the order was not checked, because the group stalled at every grant")
	}
}

// verifyLeases counts a lease that ended early as a duplicated lock, and a late one as a lost turn.
func verifyLeases(o observations, v *demo.Verdict) {
	for _, a := range o.Abandoned {
		allowed := o.allowedEnd(a)
		if a.Ended.To < allowed.From {
			v.Duplicated++
			v.Addf("the lease from %v had ended at %v, but must last until %v", a.Set.From, a.Ended.To, allowed.From)
		}
		if a.Ended.From > allowed.To {
			v.Lost++
			v.Addf("the lease from %v still held at %v, but must end by %v", a.Set.From, a.Ended.From, allowed.To)
		}
	}
}

// allowedEnd returns when a lease may end: after its term, and after the grace period of each
// outage. Every failover is an outage, and any stall may have been one. One that is longer than a
// lease was the suite's.
func (o observations) allowedEnd(a abandonment) interval {
	end := interval{a.Set.From + lease, a.Set.To + lease}
	for _, s := range slices.Concat(o.Stalls, o.Failovers) {
		if s.To+margin < a.Set.From || s.From > a.Ended.To {
			continue
		}
		length := s.To - s.From
		end.To = max(end.To, s.To+max(length, minGracePeriod))

		wasHeld := a.Set.To < s.From && s.From+maxLateness < end.From
		if wasHeld && length > lease {
			end.From = max(end.From, s.From+2*(length-reconnectTime))
		}
	}
	end.To += maxLateness
	return end
}
