package waiters

import (
	"slices"
	"testing"
)

// A mutant names the rule that is removed, or is empty.
type mutant string

const (
	noRecheck      mutant = "W2 a read is not compared with the rows when it starts to wait"
	noFlush        mutant = "W2 a waiter joins others that have read older rows"
	silentRepeat   mutant = "W2 a logged reply is repeated without a notice"
	noFallback     mutant = "W3 nobody follows a woken call that takes nothing"
	forgetNotice   mutant = "W4 a notice that precedes its reply is ignored"
	noRecheckLater mutant = "W2 outdated waiters sleep on after a handoff"
	sleepsOnStream mutant = "W4 a new stream to the primary wakes nobody"
)

// The kinds of client.
const (
	taker   = iota
	ignorer // shares the takers' queue, and is never satisfied
	reader  // read-only
)

// The phases of a client.
const (
	sent     = iota
	reading  // a reader has its copy of the row
	answered // the reply that makes it wait is on its way
	repeated // that reply was lost, and the client has resent the request
	sleeping
	gone // it has its result, or has died
)

type client struct {
	phase, saw uint8
	woken      bool // it knows that it must not sleep
	notice     bool // one is on its way
	unbound    bool // the primary has no stream of the client
	claims     bool // it was woken, and the primary has not seen the end of its claim
	welcome    bool // the first message of a new stream is on its way
}

// queue holds the waiters that have read the same value.
type queue struct {
	members   [3]uint8 // client numbers from 1, in order of registration
	saw       uint8    // the baseline
	outdated  uint8    // a bit for each member that has read an earlier baseline
	handedOff bool     // the last commit was a woken member's
}

type state struct {
	jobs, produced, faults uint8
	clients                [3]client
	queues                 [2]queue // of the writing and the read-only calls
}

type model struct {
	kinds        []int
	jobs, faults uint8
	mutant       mutant
}

func (q *queue) remove(i int) {
	rest := slices.DeleteFunc(q.members[:], func(c uint8) bool { return int(c) == i+1 })
	copy(q.members[:], rest)
	q.outdated &^= 1 << i
}

func (s *state) forget(i int) {
	s.queues[0].remove(i)
	s.queues[1].remove(i)
}

func (s *state) notify(i int) {
	s.forget(i)
	s.clients[i].notice = !s.clients[i].unbound
}

func (s *state) wake(q *queue, n int) {
	for ; n > 0 && q.members[0] != 0; n-- {
		i := int(q.members[0]) - 1
		s.notify(i)
		s.clients[i].claims = q == &s.queues[0]
	}
}

// endClaim ends the claim of client i, if it has one. Waking one successor is the least that the
// primary does.
func (m model) endClaim(s *state, i int) {
	if q := &s.queues[0]; s.clients[i].claims {
		s.clients[i].claims = false
		if q.saw != s.jobs && m.mutant != noFallback {
			s.wake(q, 1)
		}
	}
}

// commit sets the row. A handoff leaves the writing waiters to endClaim.
func (s *state) commit(jobs uint8, handoff bool) {
	s.jobs = jobs
	s.queues[0].handedOff = handoff
	if q := &s.queues[0]; q.saw != jobs && !handoff {
		s.wake(q, 1)
	}
	if q := &s.queues[1]; q.saw != jobs {
		s.wake(q, len(s.clients))
	}
}

// wait ends an attempt that has found nothing.
func (m model) wait(s *state, i int) {
	c := &s.clients[i]
	q := &s.queues[m.kinds[i]/reader]
	c.phase = answered
	if c.unbound {
		return
	}
	switch {
	case q.saw == s.jobs || m.mutant == noFlush:
	case q.handedOff:
		for _, member := range q.members {
			q.outdated |= 1 << member >> 1
		}
	default:
		s.wake(q, len(s.clients))
	}
	q.saw = s.jobs
	s.forget(i)
	q.members[slices.Index(q.members[:], 0)] = uint8(i + 1)
	if c.saw != s.jobs && m.mutant != noRecheck {
		s.notify(i)
	}
}

// advance takes the next step of client i's call, and reports whether there is one.
func (m model) advance(s *state, i int) bool {
	c := &s.clients[i]
	kind := m.kinds[i]
	switch {
	case c.phase == sent && kind == reader:
		c.phase = reading
		c.saw = s.jobs
	case c.phase == sent && kind == taker && s.jobs > 0:
		c.phase = gone
		s.commit(s.jobs-1, c.claims)
		m.endClaim(s, i)
	case c.phase == sent:
		c.saw = s.jobs
		m.wait(s, i)
		m.endClaim(s, i)
	case c.phase == reading && c.saw > 0:
		c.phase = gone
	case c.phase == reading:
		m.wait(s, i)
	case c.phase == repeated:
		c.phase = answered
		if m.mutant != silentRepeat {
			s.notify(i)
		}
	case c.phase == answered:
		c.phase = sleeping
		c.woken = c.woken && m.mutant != forgetNotice
	case c.phase == sleeping && c.woken: // the new call has another ID, which no earlier notice names
		c.phase = sent
		c.woken = false
		c.notice = false
		s.forget(i)
	default:
		return false
	}
	return true
}

// successors calls emit for each next state. A step that nothing guarantees is optional.
func (m model) successors(s state, emit func(next state, optional bool)) {
	if n := s; s.produced < m.jobs {
		n.produced++
		n.commit(s.jobs+1, false)
		emit(n, true)
	}
	for i := range m.kinds {
		if n := s; s.queues[0].outdated&(1<<i) != 0 && m.mutant != noRecheckLater {
			n.notify(i)
			emit(n, false)
		}
		if n := s; s.clients[i].claims { // the claim expires
			m.endClaim(&n, i)
			emit(n, false)
		}
		if n := s; m.advance(&n, i) {
			emit(n, false)
		}
		m.deliver(s, i, emit)
	}
	if s.faults < m.faults {
		s.faults++
		m.fail(s, func(n state) { emit(n, true) })
	}
}

// deliver advances the session stream of client i.
func (m model) deliver(s state, i int, emit func(state, bool)) {
	switch c := &s.clients[i]; {
	case c.unbound:
		c.unbound = false
		c.welcome = true
	case c.welcome:
		c.welcome = false
		c.woken = c.woken || m.mutant != sleepsOnStream
	case c.notice:
		c.notice = false
		c.woken = true
	default:
		return
	}
	emit(s, false)
}

func (m model) fail(s state, emit func(state)) {
	failover := s
	failover.queues = [2]queue{}
	for i, kind := range m.kinds {
		dead := s
		broken := s
		lost := s
		dead.clients[i].phase = gone
		emit(dead)
		broken.forget(i)
		broken.clients[i].unbound, broken.clients[i].notice = true, false
		emit(broken)
		if s.clients[i].phase == answered && kind != reader {
			lost.clients[i].phase = repeated
			emit(lost)
		}
		// The client may learn of the epoch before the new primary executes its logged request.
		c := &failover.clients[i]
		c.notice = false
		c.claims = false
		c.woken = true
		if c.phase == sent && kind != reader && s.jobs == 0 {
			c.phase = repeated
			c.saw = 0
			c.woken = false
		}
	}
	emit(failover)
}

// search returns a final state with a lost wake-up, or nil.
func (m model) search() (lost *state, states int) {
	pending := []state{{}}
	seen := map[state]bool{{}: true}
	for ; len(pending) > 0; pending = pending[1:] {
		s := pending[0]
		final := true
		m.successors(s, func(next state, optional bool) {
			final = final && optional
			if !seen[next] {
				seen[next] = true
				pending = append(pending, next)
			}
		})
		isLost := func(c client) bool { return c.phase == sleeping && c.saw != s.jobs }
		if final && slices.ContainsFunc(s.clients[:], isLost) {
			return &s, len(seen)
		}
	}
	return nil, len(seen)
}

var scopes = []model{
	{kinds: []int{taker, taker, taker}, jobs: 2, faults: 1},
	{kinds: []int{taker, ignorer, reader}, jobs: 2, faults: 1},
	{kinds: []int{taker, taker, ignorer}, jobs: 2},
	{kinds: []int{taker, ignorer, ignorer}, jobs: 2},
	{kinds: []int{taker, ignorer}, jobs: 3, faults: 3},
}

func TestNoWakeUpIsLost(t *testing.T) {
	for _, m := range scopes {
		lost, states := m.search()
		t.Logf("%+v: %d states", m, states)
		if lost != nil {
			t.Errorf("a wake-up is lost in %+v", *lost)
		}
	}
}

func TestWaiterMutantsAreDetected(t *testing.T) {
	for _, mutant := range []mutant{
		noRecheck, noFlush, noRecheckLater, silentRepeat, noFallback, forgetNotice, sleepsOnStream,
	} {
		if !slices.ContainsFunc(scopes, func(m model) bool {
			m.mutant = mutant
			lost, _ := m.search()
			return lost != nil
		}) {
			t.Errorf("%s: no wake-up is lost", mutant)
		}
	}
}
