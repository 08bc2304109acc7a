package model

import (
	"slices"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// A model is a scope with the caches of its search.
type model struct {
	scope
	group record.Group

	views       memo[store, record.State]
	trackers    []trackerNode
	trackerIDs  memo[string, trackerID]
	rounds      memo[readRound, bool]
	outcomes    memo[trackerCall, outcome]
	trackerKeys memo[trackerView, trackerID]
	encodings   memo[string, trackerID]
}

func newModel(sc scope) *model {
	level := "Stable"
	if sc.distrustsJournals || sc.allDisks {
		level = ""
	}
	return &model{scope: sc, group: record.Group{ID: 1, Level: level, Durability: "sync", MinInSync: sc.minInSync},
		trackers: make([]trackerNode, 1),
		views:    memo[store, record.State]{}, trackerIDs: memo[string, trackerID]{},
		outcomes: memo[trackerCall, outcome]{}, trackerKeys: memo[trackerView, trackerID]{},
		encodings: memo[string, trackerID]{}, rounds: memo[readRound, bool]{}}
}

func (m *model) floorOf(s settings) membership.Floor {
	g := s.apply(m.group)
	return membership.Floor{MinInSync: g.Floor(), JournalsMayLag: g.JournalsMayLag(), QuorumCommit: g.HasQuorumCommit()}
}

// floor returns the floor in the store.
func (w *world) floor() membership.Floor { return w.floorOf(w.store.settings) }

// view returns the result of reading s. The caller must not modify it.
func (m *model) view(s store) record.State {
	return m.views.get(s, func() record.State { return s.expand(m.group) })
}

// A world is a state while its steps are being listed.
type world struct {
	*model
	state
	from      state
	violation string
	visit     func(step, state)
}

// initial returns a group in which replica a serves, and the others are its backups.
func (m *model) initial() state {
	w := &world{model: m, state: state{store: store{epoch: 1}, next: 1}}
	w.store.settings = settings{minInSync: uint8(m.minInSync), quorumCommit: m.quorumCommit}
	members := m.size - bit(m.hasSpare)
	for i := range members {
		w.store.inSync[i] = 1
		w.store.registered[i].incarnation = 1
		w.replicas[i] = replica{role: backup, registration: w.store.registered[i], acknowledged: 1,
			follows: member{0, 1}, disk: journal{owners: setOf(1)}}
		if i > 0 {
			w.replicas[0].peers[i] = peer{1, answered}
		}
	}
	w.completeTakeover(0)
	for i := uint8(1); i < members; i++ {
		w.resume(i, 0)
	}
	for i := range m.size {
		w.sync(i)
	}
	w.settle()
	return w.state
}

func (m *model) steps(from state, visit func(step, state)) {
	w := &world{model: m, state: from, from: from, visit: visit}
	for i := range m.size {
		if int(w.state.faults) < len(m.scope.faults) {
			w.faultSteps(i)
		}
		w.repairSteps(i)
		w.proofSteps(i)
		w.settingSteps(i)
		switch w.replicas[i].role {
		case down:
			w.try(step{actor: i, name: "restart"}, func() { w.restart(i) })
		case joining:
			w.joinerSteps(i)
		case backup:
			w.backupSteps(i)
		case takingOver:
			w.takeoverSteps(i)
		case primary:
			w.primarySteps(i)
		}
	}
}

// try visits the state after change, and then restores the current one.
func (w *world) try(st step, change func()) {
	change()
	if w.state != w.from || w.violation != "" {
		if st.isFault {
			w.state.faults++
		}
		w.settle()
		w.check()
		st.violation = w.violation
		w.visit(st, w.state)
	}
	w.state = w.from
	w.violation = ""
}

// settle performs what happens without delay.
func (w *world) settle() {
	for i := range w.size {
		r := &w.replicas[i]
		if r.campaign != 0 && (r.campaign != w.store.epoch || !w.isEligible(i)) {
			w.elect(i) // it fails whenever it commits
		}
		if r.role == backup && !r.connected && !w.isEligible(i) {
			w.campaign(i, 0) // it finds that it was evicted
		}
		if r.role == takingOver {
			w.skipDismissed(i)
		}
		if r.role == takingOver && !slices.ContainsFunc(r.peers[:], peer.isAwaited) {
			w.finishCollecting(i)
		}
	}
	for i := range w.size {
		if !w.slowDisks {
			w.sync(i)
		}
	}
	for i := range w.size {
		if w.replicas[i].role == primary {
			w.serve(i)
		}
	}
	w.normalize()
}

func (w *world) faultSteps(i uint8) {
	allowed := w.scope.faults[w.state.faults]
	inject := func(f fault, name string, change func()) {
		if allowed&f != 0 {
			w.try(step{actor: i, name: name, isFault: true}, change)
		}
	}
	if w.replicas[i].isRunning() {
		inject(crash, "crash", func() { w.stop(i) })
	} else if !w.diskLost {
		inject(diskLoss, "lose disk", func() {
			w.diskLost = true
			w.replicas[i].disk = journal{}
		})
		if w.minInSync < int(w.size) {
			inject(diskLoss, "lose machine", func() {
				w.diskLost = true
				w.replicas[i] = replica{role: destroyed}
			})
		}
	}
	if r := &w.replicas[i]; r.role == backup && w.isEligible(i) {
		inject(halt, "halt", func() {
			w.stop(i)
			r.role = destroyed
		})
	}
	if r := &w.replicas[i]; r.role == down && w.rolledBack == 0 && r.disk.writes != 0 {
		inject(rollback, "roll back the volume", func() { w.rollBack(i) })
	}
	if w.reachesClient(i) {
		inject(partition, "lose contact with the client's side", func() { w.partition(w.cutOff | 1<<i) })
	}
	if i == 0 {
		inject(power, "power failure of all", func() {
			for j := range w.size {
				w.stop(j)
			}
		})
	}
}

func (w *world) repairSteps(i uint8) {
	r := &w.replicas[i]
	if !w.reachesClient(i) {
		w.try(step{actor: i, name: "return to the client's side"}, func() { w.partition(w.cutOff &^ (1 << i)) })
	}
	if !r.isRunning() && w.expiry {
		w.try(step{actor: i, name: "registration expires"}, func() { w.store.registered[i] = registration{} })
	}
	w.try(step{actor: i, name: "sync"}, func() { w.sync(i) })
}

func (w *world) partition(cutOff uint8) {
	w.cutOff = cutOff
	for i := range w.size {
		if r := &w.replicas[i]; r.connected && !w.reaches(i, r.follows.index) {
			w.disconnect(i)
		}
	}
}

// stop ends the incarnation of replica i.
func (w *world) stop(i uint8) {
	if r := &w.replicas[i]; r.isRunning() {
		w.disconnect(i)
		*r = replica{disk: r.disk}
		w.partition(w.cutOff)
	}
}

// disconnect closes the replication stream of replica i, if it has one.
func (w *world) disconnect(i uint8) {
	r := &w.replicas[i]
	if !r.connected {
		return
	}
	r.connected = false
	if p := r.follows.index; w.replicas[p].role == primary {
		w.replicas[p].targets[i] = 0
		if peer := w.tracker(p).peer(w.member(i)); peer != nil && peer.HasStream() {
			w.apply(p, disconnect{w.member(i)})
		}
	}
	if r.role == joining {
		w.stop(i)
	}
}

// sync makes the log of replica i durable.
func (w *world) sync(i uint8) {
	r := &w.replicas[i]
	if r.role < backup || r.disk.log == r.log {
		return
	}
	if r.role == takingOver && w.rolledBack != 0 { // it fetches the requests only after all answers
		return
	}
	r.disk.log = r.log
	if r.role == primary {
		w.apply(i, setDurable{r.log.last()})
	} else if r.connected {
		w.report(i)
	}
}

func (w *world) count(match func(i uint8, r *replica) bool) (n int) {
	for i := range w.size {
		if match(i, &w.replicas[i]) {
			n++
		}
	}
	return n
}

// check tests the properties of a state. The steps test those of transitions.
func (w *world) check() {
	members := w.count(func(i uint8, _ *replica) bool { return w.store.inSync[i] != 0 })
	lagging := w.count(func(i uint8, r *replica) bool { return w.isEligible(i) && !r.disk.has(w.acknowledged) })
	lackingEffect := w.count(func(i uint8, r *replica) bool { return w.isEligible(i) && !r.disk.has(w.effect) })
	f := w.floor()
	oneMayLag := members >= 3 && members > f.MinInSync && f.JournalsMayLag
	memberMayLag := oneMayLag && f.QuorumCommit
	switch {
	case w.rolledBack != 0: // see checkStart, checkJoin and checkReply
	case lagging > 1, lagging > 0 && !oneMayLag, lackingEffect > 1, lackingEffect > 0 && !memberMayLag:
		w.violation = "too many eligible journals lack a write"
	case w.count(func(i uint8, r *replica) bool {
		isCurrentPrimary := r.role == primary && r.acknowledged == w.store.epoch
		if memberMayLag && !isCurrentPrimary { // the case above limits their number
			return false
		}
		return w.isEligible(i) && r.role >= backup && !r.recovering && !r.log.has(w.acknowledged)
	}) > 0:
		w.violation = "a running member lacks a write"
	case w.count(func(i uint8, _ *replica) bool { return w.isEligible(i) }) == 0 && !w.revoked:
		w.violation = "no replica is eligible"
	case members < f.MinInSync && !w.revoked:
		w.violation = "the in-sync set is below the floor"
	}
	for i := range w.size {
		if r := &w.replicas[i]; r.role == primary && r.acknowledged < w.served && w.hasLease(i) {
			w.violation = "a former primary has a lease"
		}
		w.checkReadRound(i)
	}
	if w.unknownAdmissions || w.unknownAdoptions {
		w.checkMembersAreKnown()
	}
}

// isFinal reports whether the group has acknowledged all writes and accepts more, has lost its
// eligible replicas in a way that check permits, or needs an operator after a rollback.
func (m *model) isFinal(s state) bool {
	w := &world{model: m, state: s}
	i := s.store.primary
	r := &w.replicas[i]
	if w.awaitsOperator(i) {
		return true
	}
	return r.serving && r.acknowledged == s.store.epoch && s.next == 1<<m.writes && s.acknowledged.has(r.log.writes) &&
		!w.tracker(i).IsBelow(w.floor()) ||
		w.count(func(i uint8, _ *replica) bool { return w.isEligible(i) }) == 0
}
