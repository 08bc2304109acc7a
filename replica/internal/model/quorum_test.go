package model

import "github.com/understudy-rpc/understudy/election/record"

// settings holds the fields of record.Group that an operator can change.
type settings struct {
	minInSync                  uint8
	floorLowered, quorumCommit bool
}

func settingsOf(g record.Group) settings {
	return settings{uint8(g.MinInSync), g.FloorLowered, g.HasQuorumCommit()}
}

func (s settings) apply(g record.Group) record.Group {
	g.MinInSync = int(s.minInSync)
	g.FloorLowered = s.floorLowered
	if s.quorumCommit {
		g.Durability = record.QuorumSynced
	}
	return g
}

// settingSteps lists the changes of the settings, and the steps in which replica i learns of them.
func (w *world) settingSteps(i uint8) {
	if w.lowersFloor && i == 0 {
		w.try(step{name: "lower the floor"}, func() { w.configure(record.MinInSync(1)) })
	}

	r := &w.replicas[i]
	if r.role != primary || r.acknowledged != w.store.epoch {
		return
	}

	tr := w.tracker(i)
	if tr.floor != w.floor() {
		w.try(step{actor: i, name: "read the floor"}, func() { w.apply(i, setFloor{w.floor()}) })
	}
	if w.store.floorLowered && r.serving && tr.HasCompleteJournals(tr.floor) {
		w.try(step{actor: i, name: "record complete journals"}, func() { w.configure(record.JournalsComplete{}) })
	}

	if !w.switches || w.switched || !r.serving {
		return
	}
	for j := range w.size {
		if to := &w.replicas[j]; to.connected && to.follows == w.member(i) {
			w.try(step{actor: i, name: "switch quorum commit with", other: names[j]}, func() { w.handOver(i, j) })
		}
	}
}

func (w *world) configure(s record.Setting) {
	view := w.view(w.store)
	_ = w.store.commit(record.Configure(view, view, s)) // a refused setting changes no state
}

// handOver makes backup j the successor of primary i, and turns quorum commit on or off. The
// successor waits for its peers as after an election, but needs none of their logs.
func (w *world) handOver(i, j uint8) {
	raise := record.Group{Durability: record.QuorumSynced}
	if w.store.quorumCommit {
		raise.Durability = record.Synced
	}

	first, ok := w.tracker(i).order.HandoverPoint()
	if !ok {
		return
	}
	view := w.view(w.store)
	c, err := record.Handover(view, view, w.member(j).expand(), uint64(first), false, raise)
	if w.store.commit(c, err) != nil {
		return
	}
	w.switched = true

	for k := range w.size {
		w.disconnect(k)
	}
	r := &w.replicas[i]
	*r = replica{disk: r.disk, role: backup, registration: r.registration, log: r.log, acknowledged: r.acknowledged,
		follows: w.member(j)}
	w.beginTakeover(j, c.State)
}

// A readRound is a new round of a primary, with the peers that return it.
type readRound struct {
	id        trackerID
	returning [maxReplicas]member
}

// checkReadRound tests that replica i, if it is a former primary, can confirm no read once a
// successor has served. Every peer that has not been fenced returns the round.
func (w *world) checkReadRound(i uint8) {
	r := &w.replicas[i]
	if r.role != primary || r.acknowledged >= w.served {
		return
	}

	round := readRound{id: r.tracker}
	for j := range w.size {
		if peer := &w.replicas[j]; peer.role == backup && peer.acknowledged == r.acknowledged {
			round.returning[j] = w.member(j)
		}
	}
	if w.rounds.get(round, func() bool { return w.isConfirmedBy(round) }) {
		w.violation = "a former primary confirms a read"
	}
}

// isConfirmedBy runs the round on a copy of its tracker.
func (m *model) isConfirmedBy(r readRound) bool {
	tr := new(tracker)
	for _, c := range m.trackers[r.id].calls {
		c.run(m, tr)
	}

	round := tr.order.BeginRound()
	for _, returning := range r.returning {
		if p := tr.peer(returning); p != nil {
			tr.order.AcknowledgeRound(p.ID, trackerEpoch, round)
		}
	}
	return tr.ConfirmedRound(tr.floor) >= round
}

// checkReachesSecondLog reports a campaign of replica i that would depose a running primary for a
// takeover that cannot finish.
func (w *world) checkReachesSecondLog(i uint8) {
	p := w.store.primaryMember()
	peers := w.count(func(j uint8, _ *replica) bool { return j != i && w.reaches(i, j) })
	if w.view(w.store).MembersMayLag() && w.member(p.index) == p && peers == 0 {
		w.violation = "a candidate without a second log deposes a running primary"
	}
}
