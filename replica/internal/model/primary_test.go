package model

import (
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

func (w *world) tracker(i uint8) *tracker { return w.trackers[w.replicas[i].tracker].tracker }

// apply changes the tracker of primary i, and ends the incarnations that it expels.
func (w *world) apply(i uint8, c call) outcome {
	o := w.call(w.replicas[i].tracker, c)
	w.replicas[i].tracker = o.id
	for j := range w.size {
		if r := &w.replicas[j]; o.expel[j].has(r.incarnation) {
			w.stop(j)
		}
	}
	return o
}

// inTurn reports whether a handler waits to run its side effect, which prevents a snapshot.
func (w *world) inTurn(i uint8) bool {
	return w.sideEffect && w.replicas[i].log.has(effectWrite) && w.effect == 0
}

func (w *world) facts(i uint8) facts { return facts{w.replicas[i].serving, w.inTurn(i)} }

func (w *world) hasLease(i uint8) bool { return w.tracker(i).lease.IsValid(w.elapsed(w.now)) }

func (w *world) isConfirmed(i uint8) bool {
	return w.tracker(i).lease.ConfirmedFor(w.elapsed(w.now)) > 0
}

// serve does all that primary i may do for its client. See pendingOutput.checkSend.
func (w *world) serve(i uint8) {
	r := &w.replicas[i]
	if w.isRefuted(i) {
		return
	}
	defer w.learnStable(i)
	if !r.serving && w.tracker(i).order.ReadyToServe() {
		r.serving = true
		w.served = max(w.served, r.acknowledged)
		if w.count(func(_ uint8, other *replica) bool { return other.role > backup }) > 1 {
			w.now = max(w.now, r.electedAt+1) // the wait for the former lease
		}
		for j := range i { // the others have yet to see the new time
			if w.replicas[j].role == primary {
				w.heartbeat(j)
			}
		}
	}
	w.heartbeat(i)
	tr := w.tracker(i)
	if w.inTurn(i) && tr.MayRunEffect(1, r.disk.has(effectWrite), tr.input(w.facts(i))) {
		w.effect = effectWrite
	}
	for k := range w.writes {
		upTo := r.log.writes & (2<<k - 1)
		if r.serving && w.hasLease(i) && !w.inTurn(i) && !w.acknowledged.has(upTo) &&
			tr.Quorum() >= upTo.last() && tr.MayReply(upTo.last(), true, tr.floor) {
			w.checkReply(i)
			w.acknowledge(tr, upTo)
		}
	}
}

func (w *world) heartbeat(i uint8) {
	w.apply(i, heartbeat{w.now, w.replicas[i].acknowledged == w.store.epoch})
}

func (w *world) acknowledge(tr *tracker, upTo writes) {
	w.acknowledged |= upTo
	copies := w.count(func(_ uint8, r *replica) bool { return r.disk.has(upTo) })
	for _, p := range tr.Peers { // normalize has cleared the disk of a revoked member
		if held, _ := tr.order.Acknowledged(p.ID); p.IsRevoked() && held >= upTo.last() {
			copies++
		}
	}
	if w.diskLost || w.rolledBack != 0 { // perhaps after its acknowledgement
		copies++
	}
	if copies < tr.floor.MinInSync {
		w.violation = "a write has too few copies"
	}
}

func (w *world) primarySteps(i uint8) {
	r := &w.replicas[i]
	tr := w.tracker(i)
	if r.acknowledged != w.store.epoch {
		w.try(step{actor: i, name: "step down"}, func() { w.stop(i) })
	}
	if r.serving && w.reachesClient(i) && w.next < 1<<w.writes && !w.inTurn(i) && !tr.IsBelow(tr.floor) {
		w.try(step{actor: i, name: "order a write"}, func() {
			r.log.writes |= w.next
			w.next = w.next << 1
			w.apply(i, orderWrite{})
		})
	}
	if r.evictions != [maxReplicas]incarnations{} {
		w.try(step{actor: i, name: "commit the eviction"}, func() { w.evict(i) })
	} else if w.isConfirmed(i) && !w.expectsBackup(i) {
		w.try(step{actor: i, name: "check the members"}, func() {
			o := w.apply(i, checkMembers{w.facts(i)})
			r.evictions = o.evict
			r.revoking = o.revoke
		})
	}
	for j := range w.size {
		if r.peers[j].incarnation != 0 {
			w.try(step{actor: i, name: "prepare", other: names[j]}, func() {
				if tr.peer(member{j, r.peers[j].incarnation}) == nil || w.prepare(i, j) {
					r.peers[j] = peer{}
				}
			})
		}
	}
	for _, m := range w.trackers[r.tracker].peers {
		switch tr.peer(m).Stage() {
		case membership.Required:
			w.try(step{actor: i, name: "add", other: names[m.index]}, func() { w.admit(i, m) })
		case membership.Adding:
			w.try(step{actor: i, name: "finish adding", other: names[m.index]}, func() {
				if !w.unknownAdmissions || w.addInSync(i, m) == nil {
					w.apply(i, finishAdd{m})
				}
			})
		}
		if w.unknownAdmissions {
			w.unknownAdmissionSteps(i, m)
		}
	}
}

// expectsBackup reports whether a backup is about to connect to primary i, and so cannot time out.
func (w *world) expectsBackup(i uint8) bool {
	return w.count(func(j uint8, r *replica) bool {
		return r.role == backup && !r.connected && r.campaign == 0 && r.follows == w.member(i) && w.reaches(i, j) &&
			r.acknowledged == w.replicas[i].acknowledged
	}) > 0
}

func (w *world) evict(i uint8) {
	r := &w.replicas[i]
	var members []record.Member
	for j, set := range r.evictions {
		for n := range uint8(8) {
			if set.has(n) {
				members = append(members, member{uint8(j), n}.expand())
			}
		}
	}
	if w.store.commit(record.RemoveInSync(w.view(w.store), uint64(r.acknowledged), members...)) != nil {
		w.stop(i)
		return
	}
	for _, m := range members {
		w.apply(i, finishEviction{memberOf(m), r.revoking})
	}
	w.revoked = w.revoked || r.revoking
	r.evictions = [maxReplicas]incarnations{}
	r.revoking = false
}

func (w *world) admit(i uint8, m member) {
	r := &w.replicas[i]
	tr := w.tracker(i)
	target := r.targets[m.index].last()
	if !tr.MayAdmit(tr.peer(m), target, r.disk.last() >= target, tr.input(w.facts(i))) || !w.isConfirmed(i) {
		return
	}
	r.targets[m.index] = 0
	w.apply(i, beginAdd{m})
	if w.unknownAdmissions {
		return
	}
	if w.addInSync(i, m) != nil {
		w.stop(i)
	} else if !w.allows(partition) { // without them, nothing depends on when the primary learns the result
		w.apply(i, finishAdd{m})
	}
}
