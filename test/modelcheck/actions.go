package modelcheck

import "fmt"

// action is one step. x, y are nodes, or a source and the number of one of its calls.
type action struct {
	do   verb
	x, y int8
	// disturbs: it is a fault, or what need not happen; whatever waits must come without it.
	disturbs bool
	other    bool   // it is the called group's
	number   uint16 // of these
}

type verb uint8

const (
	deliver verb = iota
	arrive
	issue
	lose
	idle
	ask
	fetch
	seeEnd
	crash
	vanish
	cut
	elect
	giveUp
	evict
	restore
	join
	admit
	sever
	mend
	look
	shown
	pass
	hear
	breakOff
	setMark
	wait
	remind
	hand
	offerTo
	passOn
	makeSure
	succeed
	flushes
	starting
	startingAnew
	pulls
	acts
	learns
	lapses
)

func (a action) String() string {
	if a.other {
		a.other = false
		return inOther.Replace(a.String())
	}
	c := fmt.Sprintf("c%d.%d", a.x+1, a.y+1)
	switch a.do {
	case deliver:
		return fmt.Sprintf("%s→%s", nodeName(a.x), nodeName(a.y))
	case arrive:
		return "RPC " + c
	case issue:
		return fmt.Sprintf("C%d calls", a.x+1)
	case lose:
		return "lost: RPC " + c
	case idle:
		return fmt.Sprintf("S%d is idle", a.x+1)
	case ask:
		return fmt.Sprintf("C%d asks for announcements", a.x+1)
	case fetch:
		return fmt.Sprintf("S%d fetches", a.x+1)
	case seeEnd:
		return fmt.Sprintf("S%d sees that C%d is gone", a.x+1, a.y+1)
	case crash:
		return nodeName(a.x) + " dies"
	case vanish:
		return fmt.Sprintf("lost: what %s had sent to %s", nodeName(a.x), nodeName(a.y))
	case cut:
		return fmt.Sprintf("cut: %s–%s, and connected again", nodeName(a.x), nodeName(a.y))
	case elect:
		return fmt.Sprintf("S%d is elected", a.x+1)
	case giveUp:
		return fmt.Sprintf("S%d gives C%d up", a.x+1, a.y+1)
	case evict:
		return fmt.Sprintf("S%d evicts S%d", a.x+1, a.y+1)
	case restore:
		return fmt.Sprintf("the store has S%d in-sync again", a.x+1)
	case join:
		return fmt.Sprintf("S%d joins with S%d's snapshot", a.x+1, a.y+1)
	case admit:
		return fmt.Sprintf("S%d is written to in-sync", a.x+1)
	case sever:
		return fmt.Sprintf("S%d can't hear C%d", a.x+1, a.y+1)
	case look:
		return fmt.Sprintf("C%d reads", a.x+1)
	case shown:
		return fmt.Sprintf("RPC of C%d's read", a.x+1)
	case pass:
		return "A passes"
	case hear:
		return fmt.Sprintf("C%d's stream", a.x+1)
	case breakOff:
		return fmt.Sprintf("S%d breaks C%d's stream off", a.x+1, a.y+1)
	case setMark:
		return fmt.Sprintf("S%d sets a mark", a.x+1)
	case wait:
		return "time passes"
	case remind:
		return fmt.Sprintf("C%d sends a tick", a.x+1)
	case hand:
		return fmt.Sprintf("S%d shuts its gate, to hand over to S%d", a.x+1, a.y+1)
	case offerTo:
		return fmt.Sprintf("S%d asks the store to make S%d primary", a.x+1, a.y+1)
	case passOn:
		return fmt.Sprintf("the store has what S%d asked for", a.x+1)
	case makeSure:
		return fmt.Sprintf("S%d makes sure whether it is primary", a.x+1)
	case succeed:
		return fmt.Sprintf("S%d sees that it is primary", a.x+1)
	case flushes:
		return fmt.Sprintf("S%d's disk has all", a.x+1)
	case starting:
		return fmt.Sprintf("S%d is started again", a.x+1)
	case startingAnew:
		return fmt.Sprintf("S%d is started again with an empty disk", a.x+1)
	case pulls:
		return fmt.Sprintf("S%d receives S%d's state", a.x+1, a.y+1)
	case acts:
		return fmt.Sprintf("S%d's turn does something outside", a.x+1)
	case learns:
		return fmt.Sprintf("S%d's turn learns what has come of it", a.x+1)
	case lapses:
		return fmt.Sprintf("S%d's turn gives its call up", a.x+1)
	default:
		return fmt.Sprintf("S%d hears C%d again", a.x+1, a.y+1)
	}
}

// enabled appends what can happen, always in one order.
func (w *world) enabled(as []action) []action {
	as = w.enabledNetwork(as)
	as = w.enabledSources(as)
	as = w.enabledReplicas(as)
	return w.enabledOther(as)
}

func (w *world) enabledNetwork(as []action) []action {
	left := &w.record.left
	for from := range int8(maxNodes) {
		for to := range int8(maxNodes) {
			if len(w.links[between(from, to)].packets) == 0 {
				continue
			}
			as = append(as, action{do: deliver, x: from, y: to})
			if !w.alive(from) {
				as = append(as, action{do: vanish, x: from, y: to, disturbs: true})
			}
			if left.Cuts > 0 && w.alive(from) && (from < to || len(w.links[between(to, from)].packets) == 0) {
				as = append(as, action{do: cut, x: min(from, to), y: max(from, to), disturbs: true})
			}
		}
	}
	return as
}

func (w *world) enabledSources(as []action) []action {
	left := &w.record.left
	for j := range int8(w.scope.Sources) {
		s := w.sources[j]
		if s.fate != up {
			continue
		}
		waiting := 0
		for i, c := range s.calls {
			if !c.done {
				waiting++
			}
			if c.flight == nil {
				continue
			}
			if c.flight.kind == reply ||
				w.leads(c.to, c.flight.epoch) && w.serves(c.to) && (!w.scope.Chat || s.isNext(i)) {
				as = append(as, action{do: arrive, x: j, y: int8(i)})
			}
			if left.Losses > 0 {
				as = append(as, action{do: lose, x: j, y: int8(i), disturbs: true})
			}
		}
		if !w.speaks(j) && len(s.calls) < w.scope.Calls[j] && waiting < w.scope.Outstanding && s.ready {
			as = append(as, action{do: issue, x: j, disturbs: true})
		}
		if s.reads < w.scope.Reads && !s.read.asked && s.ready {
			as = append(as, action{do: look, x: j, disturbs: true})
		}
		if f := s.read.flight; f != nil && (f.kind == reply || w.leads(s.read.to, f.epoch) && w.shows(s.read.to, j)) {
			as = append(as, action{do: shown, x: j})
		}
		if s.chat.flight != nil {
			as = append(as, action{do: hear, x: j})
		}
		if n := len(s.chat.ticks); n > 0 && s.chat.ticks[n-1] < w.record.now && s.ready {
			as = append(as, action{do: remind, x: j, disturbs: true})
		}
		if w.lacks(j) {
			as = append(as, action{do: ask, x: j})
		}
		if left.Deaths > 0 && !w.speaks(j) {
			as = append(as, action{do: crash, x: node(j), disturbs: true})
		}
		for i := range int8(w.scope.Replicas) {
			if w.cutOff(i, node(j)) {
				as = append(as, action{do: mend, x: i, y: j, disturbs: w.record.primary != i}) // calls go on without it
			} else if left.Breaks > 0 && w.alive(i) && w.inSync(i) && w.replicas[i].backup != nil {
				as = append(as, action{do: sever, x: i, y: j, disturbs: true})
			}
		}
	}
	return as
}

func (w *world) enabledReplicas(as []action) []action {
	left := &w.record.left
	others := 0
	for i := range int8(w.scope.Replicas) {
		if w.alive(i) && w.inSync(i) {
			others++
		}
	}
	primaryLives := w.alive(w.record.primary) && !w.idles(w.record.primary)
	if w.scope.Reads > 0 && w.record.passed < w.record.epoch && w.record.epoch > 1 {
		as = append(as, action{do: pass})
	}
	if w.record.offer != (offer{}) {
		as = append(as, action{do: passOn, x: w.record.primary, disturbs: true})
	}
	if w.record.now < w.scope.Time {
		as = append(as, action{do: wait})
	}
	for i := range int8(w.scope.Replicas) {
		r := w.replicas[i]
		if r.fate == absent {
			for donor := range int8(w.scope.Replicas) {
				if donor != i && w.mayJoin(i, donor) {
					as = append(as, action{do: join, x: i, y: donor, disturbs: true})
				}
			}
			continue
		}
		if r.fate == asleep && left.Restores > 0 {
			as = append(as, action{do: restore, x: i, disturbs: true})
		}
		if r.fate == gone && w.scope.Disks && left.Restarts > 0 {
			as = append(as, action{do: starting, x: i, disturbs: true})
			if left.Lost > 0 {
				as = append(as, action{do: startingAnew, x: i, disturbs: true})
			}
		}
		if r.fate != up {
			continue
		}
		if !r.disk.isDurable() {
			as = append(as, action{do: flushes, x: i})
		}
		if left.Crashes > 0 && (others > 1 || !w.inSync(i) || w.scope.Disks) {
			as = append(as, action{do: crash, x: i, disturbs: true})
		}
		if w.mayStand(i) && (!primaryLives || left.Depositions > 0) {
			as = append(as, action{do: elect, x: i, disturbs: primaryLives})
		}
		if w.mayAdmit(i) {
			as = append(as, action{do: admit, x: i})
		}
		if r.primary != nil {
			if _, ok := r.primary.Unpushed(); ok && !without(r4) {
				as = append(as, action{do: idle, x: i})
			}
		} else if r.backup != nil && len(r.backup.Lacks(1)) > 0 {
			as = append(as, action{do: fetch, x: i})
		}
		for j := range int8(w.scope.Sources) {
			if r.primary != nil && w.sources[j].fate == gone && r.ended&(1<<j) == 0 {
				as = append(as, action{do: seeEnd, x: i, y: j})
			}
			if j < maxSessions && w.waitsFor(i, j) && (!w.lives(j) || left.Skips > 0) &&
				(w.scope.Time == 0 || w.record.passed == w.record.epoch) {
				as = append(as, action{do: giveUp, x: i, y: j, disturbs: w.lives(j)})
			}
		}
		as = w.enabledNotes(i, as)
		as = w.enabledHandover(i, as)
		as = w.enabledOutside(i, as)
		for donor := range int8(w.scope.Replicas) {
			if left.Pulls > 0 && w.mayPull(i, donor) {
				as = append(as, action{do: pulls, x: i, y: donor, disturbs: true})
			}
		}
		if w.record.primary == i && r.backup == nil {
			for out := range int8(w.scope.Replicas) {
				gone := !w.alive(out) || w.idles(out) && r.primary != nil
				if out != i && w.counted(i, out) && (gone || left.Evictions > 0) && !w.waitsForHeirs(i) {
					as = append(as, action{do: evict, x: i, y: out, disturbs: !gone})
				}
			}
		}
	}
	return as
}

// apply does one action, and checks what holds after it. The receiver isn't changed.
func (w *world) apply(a action) (to *world) {
	c := *w
	to = &c
	c.owned, c.broken = 0, nil
	defer func() {
		if p := recover(); p != nil {
			c.fail("panic: %v", p)
		}
	}()
	switch {
	case a.other:
		c.stepOther(a)
		return to
	case c.other != nil:
		c.step(a)
		c.speakers()
	default:
		c.step(a)
	}
	c.settle()
	return to
}

// settle is what follows a step at once.
func (w *world) settle() {
	if w.scope.Disks {
		w.writes()
	}
	for i := range int8(w.scope.Replicas) {
		if w.owned&(1<<(ownReplica+int(i))) != 0 {
			w.acknowledge(i)
			w.restores(i)
		}
	}
	for i := range int8(w.scope.Replicas) {
		if w.scope.Chat {
			w.speak(i)
		}
	}
	if w.scope.Truncate {
		w.truncate()
	}
	if w.owned&(1<<ownOther) != 0 {
		w.other.settle()
	}
}

func (w *world) step(a action) {
	switch a.do {
	case deliver:
		w.deliver(a.x, a.y)
	case arrive:
		if w.sources[a.x].calls[a.y].flight.kind == reply {
			w.replied(a.x, int(a.y))
		} else {
			w.serve(a.x, int(a.y))
		}
	case issue:
		w.issue(a.x)
	case lose:
		w.g().left.Losses--
		w.request(a.x, int(a.y))
	case idle:
		w.null(a.x)
	case ask:
		w.ask(a.x)
	case fetch:
		w.fetch(a.x)
	case seeEnd:
		w.gonePush(a.x, a.y)
	case crash:
		w.crash(a.x)
	case vanish:
		w.setLink(between(a.x, a.y), nil)
	case cut:
		w.cut(a.x, a.y)
	case elect:
		w.elect(a.x)
	case giveUp:
		w.giveUp(a.x, a.y)
	case evict:
		w.evict(a.x, a.y)
	case restore:
		w.restore(a.x)
	case join:
		w.join(a.x, a.y)
	case admit:
		w.admit(a.x)
	case sever:
		w.sever(a.x, a.y)
	case mend:
		w.mend(a.x, a.y)
	case look:
		w.issueRead(a.x)
	case shown:
		if w.sources[a.x].read.flight.kind == reply {
			w.readReplied(a.x)
		} else {
			w.serveRead(a.x)
		}
	case pass:
		w.authorityEnds()
	case hear:
		w.hears(a.x)
	case breakOff, setMark:
		w.note(a)
	case wait:
		w.timePasses()
	case remind:
		w.ticks(a.x)
	case hand:
		w.shutGate(a.x, a.y)
	case offerTo:
		w.offerTo(a.x)
	case passOn:
		w.passOn()
	case makeSure:
		w.makeSure(a.x)
	case succeed:
		w.succeed(a.x)
	case flushes:
		w.flush(a.x)
	case starting, startingAnew:
		w.restart(a.x, a.do == startingAnew)
	case pulls:
		w.pull(a.x, a.y)
	case acts:
		w.act(a.x)
	case learns:
		w.learnOutside(a.x)
	case lapses:
		w.giveCallUp(a.x)
	}
}

// deliver takes the first packet of a link.
func (w *world) deliver(from, to int8) {
	packets := w.links[between(from, to)].packets
	p := packets[0]
	w.setLink(between(from, to), packets[1:])
	w.say("%v", p)
	if to >= maxReplicas {
		w.toSource(to-maxReplicas, from, p)
		return
	}
	if from >= maxReplicas && !w.hearsSpeaker(to, from-maxReplicas) {
		return
	}
	switch p.kind {
	case frame:
		w.taken(to, unsealAll(p.sealed), p.list)
	case hello:
		w.taken(to, unsealAll(p.sealed), p.list)
		w.answers(to, from-maxReplicas, p.epoch)
	case ack:
		w.acknowledged(to, from, p)
	case push:
		w.taken(to, p.runs, p.list)
		if f := w.r(to).follows(); f != nil {
			f.LearnStable(p.epoch, p.stable)
		}
	case newEpoch:
		w.peerAnswers(to, from, p.epoch)
	case peerKnows:
		w.peerAnswered(to, from, p)
	case sessionHas:
		w.sessionAnswered(to, from-maxReplicas, p)
	case starts:
		w.started(to, from, p)
	case deaf:
		w.confirm(to, from, p)
	case confirmed:
		if f := w.r(to).follows(); f != nil {
			f.Confirmed(p.session, p.number, p.k)
		}
	case ticks:
		if r := w.r(to); r.ticked[from-maxReplicas].number < p.tick {
			r.ticked[from-maxReplicas] = tick{p.tick, w.record.now}
		}
	case hears:
		if r := w.r(to); r.primary != nil {
			r.primary.Attach(replicaName(from), p.session)
			w.pay(to)
		}
	}
}

func (w *world) toSource(j, from int8, p *packet) {
	switch p.kind {
	case ack:
		if w.speaks(j) { // who has just come learns of the epoch by any stream's welcome
			w.moveOn(w.s(j), p.epoch)
		}
		w.s(j).state.Acknowledge(replicaName(from), p.epoch, p.k)
		w.handOver(j)
	case newEpoch:
		w.sessionAnswers(j, from, p.epoch)
	case push:
		w.learn(j, p)
		w.handOver(j)
	case starts:
		w.resumes(j, from, p)
	case requires:
		w.s(j).state.Require(p.epoch, p.number, p.members)
		w.handOver(j)
	}
}

// fetch: a backup gets what it lacks from whoever lives and has it (¶47); who takes over from its
// peers, since sources answer.
func (w *world) fetch(i int8) {
	r := w.r(i)
	var list []message
	for _, id := range r.follows().Lacks(len(w.ids())) {
		for n := range int8(w.scope.Replicas) {
			if n == i || !w.alive(n) || r.takeover != nil && !w.inSync(n) {
				continue
			}
			if m, ok := w.replicas[n].history().Has(id); ok {
				list = append(list, m)
			}
		}
		for j := range int8(w.scope.Sources) {
			if sessionOf(j) != id.Session || r.takeover != nil || !w.alive(node(j)) || w.cutOff(node(j), i) ||
				w.holdsBack(j) {
				continue
			}
			for _, m := range w.sources[j].messages() {
				if m.MessageID == id {
					list = append(list, m)
				}
			}
		}
	}
	w.taken(i, nil, list)
}
