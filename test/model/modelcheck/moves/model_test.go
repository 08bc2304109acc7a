package moves

// A mutant names the rule that is removed, or is empty.
type mutant string

const (
	checkOnArrival  mutant = "M2 ownership is checked on arrival, not in the turn"
	readAnywhere    mutant = "M2 reads do not check ownership"
	fireAnywhere    mutant = "M2 timers fire in a ceded slot"
	movedNotLogged  mutant = "M3 Moved is a rejection, not a logged reply"
	ownershipFirst  mutant = "M3 ownership is checked before duplicates"
	acceptOldEpoch  mutant = "M3 requests of an older epoch are accepted"
	followMap       mutant = "M4 an unanswered call follows the map"
	cedeParked      mutant = "M5 Cede does not wait for parked turns"
	cedeUnstable    mutant = "M5 the data is exported before Cede is stable"
	installUnstable mutant = "M5 Drop follows an Install that is not stable"
	timersStay      mutant = "M5 timers do not move"
	mixEpochs       mutant = "M5 Install trusts chunks that an earlier primary received"
	cedeAny         mutant = "M6 Cede ignores the generation"
	installAny      mutant = "M6 Install ignores the generation"
	dropAny         mutant = "M6 Drop ignores the generation"
	forgetOnDrop    mutant = "M6 Drop forgets the generation"
	takeBack        mutant = "M6 the source takes the slot back after a timeout"
	recordsStay     mutant = "M7 idempotency records do not move"
	recordMoved     mutant = "M7 Moved is recorded under the idempotency key"
)

// bounds limits a search.
type bounds struct {
	calls, attempts  uint8 // attempts is the number of seqNums that a call may use
	moves, failovers uint8
	timer            bool // the slot has a timer
	idempotent       bool // the calls have idempotency keys
}

// The states of the slot in a group.
const (
	absent = iota
	owned
	ceded
	receiving
)

// The states of one attempt of a call in a group, and of an idempotency record.
const (
	unseen   = iota
	admitted // only with checkOnArrival
	parked
	executed
	replayed // answered from an idempotency record
	moved
)

// data is what moves with the slot.
type data struct {
	writes  [2]uint8 // by call
	records [2]uint8 // by call
	timer   bool
}

type group struct {
	state, generation, fired uint8
	data                     data
	attempts                 [2][3]uint8 // by call
}

type client struct {
	attempts       uint8
	open, accepted bool
	group          [3]uint8 // by attempt
	epoch          [3]uint8 // of the attempt's newest copy
}

// Move number g goes from group (g-1)%2 to group g%2, and has generation g.
type state struct {
	primary, stable [2]group
	epoch           [2]uint8
	sending         [2]uint8 // the move whose chunks the primary has received in an open Install call
	clients         [2]client
	exported        [4]bool // by move
	export          [4]data
	installed       uint8 // a mover has seen the success of the Installs up to this move
}

type model struct {
	bounds
	mutant mutant
}

// emitter receives a successor. A move that nothing guarantees is optional.
type emitter func(next state, optional bool)

func (m model) initial() (s state) {
	s.primary[0] = group{state: owned, data: data{timer: m.timer}}
	s.stable = s.primary
	return s
}

func (m model) violation(s *state) string {
	switch {
	case s.primary[0].state == owned && s.primary[1].state == owned:
		return "two groups own the slot"
	case s.primary[0].fired+s.primary[1].fired > 1:
		return "a timer fires twice"
	}
	for i, c := range s.clients {
		runs := 0
		for _, g := range s.primary {
			for _, a := range g.attempts[i] {
				if a == parked || a == executed {
					runs++
				}
			}
			serves := g.state == owned || g.state == ceded && m.mutant == readAnywhere
			if serves && c.accepted && g.data.writes[i] == 0 {
				return "an accepted write is missing where the slot is served"
			}
			if g.state == owned && g.data.records[i] == moved {
				return "the owner answers every retry of a call with Moved"
			}
		}
		if runs > 1 {
			return "a call is executed twice"
		}
	}
	return ""
}

// unfinished checks a state that has only optional successors.
func (m model) unfinished(s *state) string {
	switch {
	case s.primary[m.moves%2].state != owned || s.installed != m.moves:
		return "the slot is lost"
	case m.timer && s.primary[0].fired+s.primary[1].fired == 0:
		return "a timer is lost"
	case s.clients[0].open || s.clients[1].open:
		return "a call never ends"
	}
	return ""
}

func (m model) successors(s state, emit emitter) {
	for g, p := range s.primary {
		n := s
		n.stable[g] = p
		emit(n, false)
		n = s
		if s.epoch[0]+s.epoch[1] < m.failovers {
			n.primary[g] = s.stable[g]
			n.epoch[g] = s.epoch[g] + 1
			if m.mutant != mixEpochs {
				n.sending[g] = 0
			}
			emit(n, true)
		}
		n = s
		if p.data.timer && (p.state == owned || m.mutant == fireAnywhere) {
			n.primary[g].data.timer, n.primary[g].fired = false, p.fired+1
			emit(n, false)
		}
		n = s
		if p.state == ceded && m.mutant == takeBack {
			n.primary[g].state = owned
			emit(n, true)
		}
	}
	for i := range int(m.calls) {
		m.send(s, i, emit)
		for attempt := range int(s.clients[i].attempts) {
			m.execute(s, i, attempt, emit)
		}
		m.reply(s, i, emit)
	}
	for move := uint8(1); move <= min(m.moves, s.installed+1); move++ {
		m.cede(s, move, emit)
		m.install(s, move, emit)
	}
}

// send starts a new attempt of call i at either group.
func (m model) send(s state, i int, emit emitter) {
	c := s.clients[i]
	for g := uint8(0); g < 2 && c.attempts < m.attempts; g++ {
		follows := m.mutant == followMap && c.open && c.group[c.attempts-1] != g
		if n := s; !c.open && !c.accepted || follows || m.idempotent {
			d := &n.clients[i]
			d.group[c.attempts], d.epoch[c.attempts], d.attempts, d.open = g, s.epoch[g], c.attempts+1, true
			emit(n, false)
		}
	}
}

// execute advances an attempt at its group.
func (m model) execute(s state, i, attempt int, emit emitter) {
	g := s.clients[i].group[attempt]
	p := &s.primary[g]
	switch a := &p.attempts[i][attempt]; {
	case *a == parked:
		*a = executed
		p.data.writes[i]++
		if m.idempotent {
			p.data.records[i] = executed
		}
	case *a == admitted:
		*a = parked
	case *a != unseen || s.clients[i].epoch[attempt] != s.epoch[g] && m.mutant != acceptOldEpoch:
		return
	case m.idempotent && isParked(p.attempts[i]): // the idempotency key is locked
		return
	case p.state != owned && m.mutant == movedNotLogged:
		return
	case p.state != owned:
		*a = moved
		if m.mutant == recordMoved {
			p.data.records[i] = moved
		}
	case p.data.records[i] == executed:
		*a = replayed
	case m.mutant == checkOnArrival:
		*a = admitted
	default:
		*a = parked
	}
	emit(s, false)
}

func isParked(attempts [3]uint8) bool {
	return attempts[0] == parked || attempts[1] == parked || attempts[2] == parked
}

// reply lets the client retry or finish its newest attempt. It accepts Moved before that is stable.
func (m model) reply(s state, i int, emit emitter) {
	c := &s.clients[i]
	if !c.open {
		return
	}
	attempt := c.attempts - 1
	g := c.group[attempt]
	a := s.primary[g].attempts[i][attempt]
	stable := s.stable[g].attempts[i][attempt]
	rejects := m.mutant == ownershipFirst || m.mutant == movedNotLogged && a == unseen
	switch {
	case c.epoch[attempt] != s.epoch[g]:
		c.epoch[attempt] = s.epoch[g]
	case a == moved || rejects && s.primary[g].state != owned:
		c.open = false
	case stable == executed || stable == replayed:
		c.open = false
		c.accepted = true
	default:
		return
	}
	emit(s, false)
}

// cede performs the source's part of a move.
func (m model) cede(s state, move uint8, emit emitter) {
	from := (move - 1) % 2
	p := s.primary[from]
	seen := s.stable[from]
	busy := (isParked(p.attempts[0]) || isParked(p.attempts[1])) && m.mutant != cedeParked
	if n := s; p.state == owned && !busy && (p.generation == move-1 || m.mutant == cedeAny) {
		n.primary[from].state, n.primary[from].generation = ceded, move
		emit(n, false)
	}
	if m.mutant == cedeUnstable {
		seen = p
	}
	if n := s; seen.state == ceded && seen.generation == move && !s.exported[move] {
		n.exported[move] = true
		n.export[move] = seen.data
		n.export[move].timer = seen.data.timer && m.mutant != timersStay
		if m.mutant == recordsStay {
			n.export[move].records = [2]uint8{}
		}
		emit(n, false)
	}
	if n := s; s.installed >= move && p.state == ceded && (p.generation == move || m.mutant == dropAny) {
		n.primary[from].state, n.primary[from].data = absent, (data{})
		if m.mutant == forgetOnDrop {
			n.primary[from].generation = 0
		}
		emit(n, false)
	}
}

// install performs the target's part of a move.
func (m model) install(s state, move uint8, emit emitter) {
	to := move % 2
	source := s.primary[1-to]
	p := s.primary[to]
	seen := s.stable[to]
	// A mover may die with its copy, so only the source's data guarantees progress.
	optional := source.state != ceded || source.generation != move
	isNew := move > p.generation || move == p.generation && p.state == receiving || m.mutant == installAny
	if n := s; s.exported[move] && isNew && p.state != owned {
		n.primary[to].state, n.primary[to].generation, n.primary[to].data = receiving, move, s.export[move]
		n.sending[to] = move
		emit(n, optional)
	}
	if n := s; s.sending[to] == move {
		n.primary[to].state, n.primary[to].generation, n.sending[to] = owned, move, 0
		emit(n, optional)
	}
	if m.mutant == installUnstable {
		seen = p
	}
	if n := s; s.installed < move && (seen.generation > move || seen.generation == move && seen.state != receiving) {
		n.installed = move
		emit(n, false)
	}
}
