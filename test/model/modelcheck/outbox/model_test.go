package outbox

import "testing"

type mutant string

const (
	sendUnstable  mutant = "a ticket is sent before it is stable"
	issueAnywhere mutant = "a ceded slot's calls get tickets"
	ignorePause   mutant = "calls get tickets during a pause"
	ignoreTickets mutant = "a pause does not wait for open tickets"
	rowsStay      mutant = "the rows do not move"
	noGeneration  mutant = "the order ignores the generation"
	noConfirm     mutant = "a save does not confirm its pause"
)

const calls, maxTickets = 3, 4

// row is a call in the outbox. The zero value is absent.
type row struct{ generation, position uint8 }

// group is the replicated state of a shard.
type group struct {
	owned, ceded         bool
	generation, position uint8
	posted               uint8 // the state of the service, which moves with the slot
	rows                 [calls]row
	tickets              uint8 // the number issued; only the last can be open
	open                 uint8 // 1 + the call of the open ticket, or 0
}

type outcome uint8

const (
	unknown outcome = iota
	executed
	rejected
)

// ticket is what the network and the callee know about a seqNum.
type ticket struct {
	call    uint8 // 1 + the call that was sent, or 0
	outcome outcome
}

type pause uint8

const (
	running pause = iota
	paused
	drained // the pause has seen no open ticket
)

type state struct {
	primary, stable [2]group
	pause           [2]pause // lost in a failover
	sent            [2][maxTickets]ticket
	executed        uint8 // by the callee
	disorder        bool

	failovers, rejections uint8

	saving                bool // group 0 was drained
	savedGroup, savedSeen bool
	group                 group
	seen                  uint8
	confirmed             bool
}

type model struct {
	moves  uint8 // without any, the operator saves
	mutant mutant
}

// successors yields the next states. Without the optional ones, every call must be executed.
func (m model) successors(s state, yield func(next state, optional bool)) {
	for g := range 2 {
		m.deliver(s, g, yield)
		if m.moves > 0 {
			m.move(s, g, yield)
		}
		n := s
		n.stable[g] = s.primary[g]
		yield(n, false)
		n = s
		if s.failovers == 0 {
			n.primary[g] = s.stable[g]
			n.pause[g] = running
			n.failovers = 1
			yield(n, true)
		}
		n = s
		if s.pause[g] == running && s.primary[g].owned && !s.saving {
			n.pause[g] = paused
			yield(n, true)
		}
		n = s
		if s.pause[g] == paused && (s.primary[g].open == 0 || m.mutant == ignoreTickets) {
			n.pause[g] = drained
			yield(n, true)
		}
		n = s
		n.pause[g] = running
		yield(n, false)
	}
	if m.moves == 0 {
		m.save(s, yield)
	}
}

func (m model) deliver(s state, g int, yield func(state, bool)) {
	p := s.primary[g]
	n := s
	if q := &n.primary[g]; p.owned && p.posted < calls {
		q.position++
		q.rows[p.posted], q.posted = row{p.generation, q.position}, p.posted+1
		yield(n, false)
	}
	n = s
	if p.open == 0 && p.tickets < maxTickets && (p.owned || m.mutant == issueAnywhere) &&
		(s.pause[g] == running || m.mutant == ignorePause) && m.first(p) > 0 {
		n.primary[g].open, n.primary[g].tickets = m.first(p), p.tickets+1
		yield(n, false)
	}
	if p.open > 0 {
		t := s.sent[g][p.tickets-1]
		isStable := s.stable[g].tickets == p.tickets
		n = s
		if t.call == 0 && (isStable || m.mutant == sendUnstable) {
			n.sent[g][p.tickets-1].call = p.open
			yield(n, false)
		}
		n = s
		if t.outcome != unknown && (isStable || m.mutant == sendUnstable) {
			n.primary[g].open = 0
			if t.outcome == executed {
				n.primary[g].rows[p.open-1] = row{}
			}
			yield(n, false)
		}
	}
	for i, t := range s.sent[g] {
		if t.call == 0 || t.outcome != unknown {
			continue
		}
		n = s
		n.sent[g][i].outcome, n.executed, n.disorder = executed, s.executed+1, t.call != s.executed+1
		yield(n, false)
		n = s
		if s.rejections == 0 {
			n.sent[g][i].outcome = rejected
			n.rejections = 1
			yield(n, true)
		}
	}
}

// first returns 1 + the call whose row sorts first, or 0.
func (m model) first(p group) (call uint8) {
	lowest := 1 << 16
	for i, r := range p.rows {
		order := int(r.generation)<<8 + int(r.position)
		if m.mutant == noGeneration {
			order = int(r.position)
		}
		if r != (row{}) && order < lowest {
			call = uint8(i + 1)
			lowest = order
		}
	}
	return call
}

func (m model) move(s state, g int, yield func(state, bool)) {
	p := s.primary[g]
	n := s
	if q := &n.primary[g]; p.owned && p.generation < m.moves && s.pause[g] == drained {
		q.owned = false
		q.ceded = true
		q.generation = p.generation + 1
		yield(n, true)
	}
	from := s.stable[1-g]
	n = s
	if from.ceded && from.generation > p.generation {
		q := &n.primary[g]
		q.owned = true
		q.ceded = false
		q.generation = from.generation
		q.posted = from.posted
		q.rows = from.rows
		n.pause[g] = running
		if m.mutant == rowsStay {
			q.rows = [calls]row{}
		}
		yield(n, false)
	}
}

// save captures group 0 and the callee, in either order.
func (m model) save(s state, yield func(state, bool)) {
	n := s
	switch {
	case !s.saving:
		n.saving = s.pause[0] == drained
	case s.savedGroup && s.savedSeen:
		n.confirmed = s.confirmed || s.pause[0] == drained || m.mutant == noConfirm
	}
	yield(n, true)
	n = s
	if s.saving && !s.savedGroup {
		n.savedGroup = true
		n.group = s.primary[0]
		yield(n, true)
	}
	n = s
	if s.saving && !s.savedSeen {
		n.savedSeen = true
		n.seen = s.executed
		yield(n, true)
	}
}

func (s *state) violation(final bool) string {
	inOutbox := uint8(0)
	for _, r := range s.group.rows {
		if r != (row{}) {
			inOutbox++
		}
	}
	switch {
	case s.disorder:
		return "a call is repeated or out of order"
	case s.confirmed && s.seen+inOutbox != s.group.posted:
		return "a save loses or repeats a call"
	case final && s.executed < calls:
		return "a call is lost"
	}
	return ""
}

func (m model) search() (violation string, last state, states int) {
	var initial state
	initial.primary[0].owned, initial.stable[0].owned = true, true
	queue := []state{initial}
	seen := map[state]bool{initial: true}
	for len(queue) > 0 && violation == "" {
		last = queue[0]
		queue = queue[1:]
		final := true
		m.successors(last, func(next state, optional bool) {
			final = final && (optional || next == last)
			if !seen[next] {
				seen[next] = true
				queue = append(queue, next)
			}
		})
		violation = last.violation(final)
	}
	return violation, last, len(seen)
}

func TestOutboxIsSafe(t *testing.T) {
	for _, moves := range []uint8{0, 2} {
		violation, last, states := model{moves: moves}.search()
		t.Logf("%d moves: %d states", moves, states)
		if violation != "" {
			t.Errorf("%s in %+v", violation, last)
		}
	}
}

func TestOutboxMutantsAreDetected(t *testing.T) {
	for _, m := range []model{{1, sendUnstable}, {1, issueAnywhere}, {1, ignorePause}, {0, ignorePause},
		{1, ignoreTickets}, {0, ignoreTickets}, {1, rowsStay}, {1, noGeneration}, {0, noConfirm}} {
		violation, _, states := m.search()
		t.Logf("%+v: %s", m, violation)
		if violation == "" {
			t.Errorf("%+v: no violation in %d states", m, states)
		}
	}
}
