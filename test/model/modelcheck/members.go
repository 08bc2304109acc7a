package modelcheck

import (
	"github.com/understudy-rpc/understudy/orderstate"
)

// end stops node n. Packets that it has already sent may still arrive.
func (w *world) end(n int8, f status) {
	if n >= maxReplicas {
		s := w.s(n - maxReplicas)
		*s = source{status: f, lossReported: s.lossReported}
	} else {
		r := w.r(n)
		*r = replica{status: f, disk: disk{r.disk.durable, r.disk.durable}}
		for j, s := range w.sources { // RPCs to it fail
			for i, c := range orEmpty(s).calls {
				if c.flight != nil && c.to == n {
					w.s(int8(j)).calls[i].flight = nil
				}
			}
			if orEmpty(s).chat.flight != nil && s.primaryID == n {
				w.s(int8(j)).chat.flight = nil
			}
		}
	}
	for from := range int8(maxNodes) {
		if at := between(from, n); len(w.links[at].packets) > 0 {
			w.setLink(at, nil)
		}
	}
}

func orEmpty(s *source) *source {
	if s == nil {
		return &source{}
	}
	return s
}

// crash stops a replica or client and charges the fault budget.
func (w *world) crash(n int8) {
	if g := w.g(); n >= maxReplicas {
		g.left.ClientCrashes--
	} else {
		g.left.Crashes--
	}
	w.end(n, gone)
}

// detectExit makes primary i send the entries and messages of a crashed client to the backups.
func (w *world) detectExit(i, j int8) {
	r := w.r(i)
	r.ended |= 1 << j
	w.pushAll(i, j)
}

func (w *world) pushAll(i, j int8) {
	var list []message
	for _, m := range w.held(i) {
		if m.Session == sessionOf(j) {
			list = append(list, m)
		}
	}
	p := w.replicas[i].primary
	w.multicast(i, p.Push(p.Stable()), list)
}

// resetStream drops the packets between two nodes and reconnects them.
func (w *world) resetStream(a, b int8) {
	w.g().left.Resets--
	w.clear(a, b)
	w.connect(a, b)
}

// connect performs the handshake of a new stream between nodes a < b.
func (w *world) connect(a, b int8) {
	if !w.alive(a) || !w.alive(b) {
		return
	}
	if b >= maxReplicas {
		w.connectSource(a, b-maxReplicas)
		return
	}
	for _, ends := range [...][2]int8{{a, b}, {b, a}} {
		i := ends[0]
		to := ends[1]
		switch r := w.replicas[i]; {
		case r.primary != nil && w.member(i, to) && !w.isRecovering(to):
			w.sendStart(i, to)
		case r.takeover != nil && w.inSync(to) && (!w.isRecovering(to) || r.waitsFor(to)):
			w.send(i, to, &packet{kind: newEpoch, epoch: r.takeover.Epoch()})
		case r.backup != nil && r.primaryID == to:
			w.acknowledgeTo(i, to)
			w.resendAttachments(i, to)
		}
	}
}

// resendAttachments models a new replication stream: backup i reports each of its clients again as
// connected or disconnected.
func (w *world) resendAttachments(i, to int8) {
	if !w.scope.Attaching || w.replicas[to].primary == nil {
		return
	}
	r := w.r(i)
	for _, n := range r.backup.Attached() {
		if r.answered[sourceOf(n)] != 0 {
			w.send(i, to, &packet{kind: attachRequest, session: n})
		} else if number, ok := r.backup.Detach(n); ok {
			w.send(i, to, &packet{kind: detachRequest, session: n, number: number})
		}
	}
}

func (w *world) member(i, of int8) bool {
	_, member := w.replicas[i].primary.Acknowledged(replicaName(of))
	return member
}

func (w *world) connectSource(i, j int8) {
	if w.partitioned(i, node(j)) {
		return
	}
	s := w.s(j)
	list, now := s.state.Multicast(0)
	s.reflected[i] = now
	r := w.replicas[i]
	if r.primary == nil {
		w.detach(i, j)
		w.send(node(j), i, &packet{kind: hello, epoch: w.helloEpoch(s), list: w.messagesToResend(j), sealed: list})
		w.acknowledgeTo(i, node(j))
		if r.takeover != nil {
			w.send(i, node(j), &packet{kind: newEpoch, epoch: r.takeover.Epoch()})
		}
		return
	}
	if w.isGroupClient(j) {
		w.send(node(j), i, &packet{kind: hello})
	}
	if r.serving {
		w.sendClientStart(i, j)
	} else if r.handover.stage != noHandover {
		w.r(i).handover.reconnected |= 1 << j
	}
	if s.primaryID != i || !s.ready {
		return
	}
	w.pushAll(i, j) // the client's previous stream has closed
	for n := range s.calls {
		s.calls[n].flight = nil
	}
	w.retry(j)
}

// evict removes replica out from the in-sync set in etcd, and then from the required set.
func (w *world) evict(i, out int8) {
	if w.isRecovering(out) && without(d5) { // deliberate bug: leave the restarted replica in the in-sync set
		w.remove(i, out)
		return
	}
	if w.isFormerPrimary(out) { // it keeps running, and may still try to serve
		w.g().inSync &^= 1 << out
		w.remove(i, out)
		return
	}
	if w.alive(out) && !w.isRecovering(out) {
		w.g().left.Evictions--
	}
	if !without(r13EtcdFirst) {
		w.g().inSync &^= 1 << out
		w.g().offer = offer{} // an in-sync change invalidates a pending handover
	} else if w.alive(out) && w.replicas[i].primary != nil {
		w.remove(i, out)
		return
	}
	switch {
	case w.isRecovering(out): // it notices the eviction and rejoins
		w.end(out, absent)
	case w.alive(out) && w.scope.Faults.Restores > 0:
		w.isolate(out)
	case w.alive(out):
		w.end(out, gone)
	}
	w.remove(i, out)
}

// isolate partitions replica n from all other nodes.
func (w *world) isolate(n int8) {
	w.r(n).status = isolated
	for other := range int8(maxNodes) {
		w.clear(other, n)
	}
}

// restore rolls etcd back to before the eviction of replica n, and reconnects that replica.
func (w *world) restore(n int8) {
	g := w.g()
	g.left.Restores--
	g.restored = true
	g.inSync |= 1 << n
	w.r(n).status = up
	for other := range int8(maxNodes) {
		if other != n && (other >= maxReplicas && other-maxReplicas < int8(w.scope.Sources) ||
			other < int8(w.scope.Replicas)) {
			w.connect(min(n, other), max(n, other))
		}
	}
}

func (w *world) remove(i, out int8) {
	r := w.r(i)
	switch {
	case r.primary != nil:
		r.primary.Remove(replicaName(out))
		w.setJoining(out, false)
		if !without(r1bPushed) {
			w.sendRequired(i)
		}
		w.advance(i)
	case r.takeover != nil:
		r.takeover.RemovePeer(replicaName(out))
		w.completeTakeover(i)
	}
}

// sendRequired sends the required set to all clients.
func (w *world) sendRequired(i int8) {
	p := w.replicas[i].primary
	number, members := p.Required()
	for j := range int8(w.scope.Sources) {
		w.send(i, node(j), &packet{kind: requiredSet, epoch: p.Epoch(), number: number, members: members})
	}
}

// counted reports whether replica n is in-sync or in the required set of replica i.
func (w *world) counted(i, n int8) bool {
	return w.inSync(n) || w.replicas[i].primary != nil && w.member(i, n)
}

// mayJoin reports whether replica n can start joining with a snapshot from donor.
func (w *world) mayJoin(n, donor int8) bool {
	i := w.record.primary
	p := w.replicas[i]
	d := w.replicas[donor]
	if w.scope.Disks && w.counted(i, n) { // its previous incarnation is still a member
		return false
	}
	if w.replicas[n].status != absent || p.status != up || p.primary == nil || !p.serving || d.status != up ||
		!w.inSync(donor) || !w.atBarrier(d) || w.awaitsEffect(d) || w.isPassive(donor) && d.primary == nil {
		return false
	}
	return d.primary != nil || d.backup != nil && d.backup.Started() && d.backup.Epoch() == w.record.epoch
}

// join adds replica n to the required set, then gives it the donor's snapshot and the later log.
func (w *world) join(n, donor int8) {
	i := w.record.primary
	p := w.r(i).primary
	if !without(r13Counted) {
		p.Require(replicaName(n))
		w.setJoining(n, true)
		w.sendRequired(i)
	}

	d := w.replicas[donor]
	h := d.history()
	k := orderNum(len(d.executed))
	state, err := orderstate.NewHistory(k, h.TimeAt(k), h.Starts(), h.SessionStates(k))
	must(err)
	b, err := orderstate.NewBackup(state, p.Epoch(), p.First())
	must(err)
	w.take(ownReplica + int(n))
	w.replicas[n] = &replica{backup: b, executed: append([]turn(nil), d.executed...), joining: k, joinedAt: k,
		primaryID: i}
	after := run{Envelope: orderstate.Envelope{Epoch: p.Epoch(), EpochFirst: p.First(), First: k + 1}}
	for _, o := range h.Above(k) {
		after.Entries = append(after.Entries, o.OrderInfo)
	}
	after.Count = len(after.Entries)
	w.replicate(n, []run{after}, w.held(donor))
	w.send(i, n, &packet{kind: push, epoch: p.Epoch(), stable: p.Stable(), runs: []run{p.Push(k)}, list: w.held(i)})
	w.attachAll(n)
	for j := range int8(w.scope.Sources) {
		if w.alive(node(j)) {
			w.connectSource(n, j)
		}
	}
}

// mayAdmit reports whether joiner n may be added to the in-sync set.
func (w *world) mayAdmit(n int8) bool {
	i := w.record.primary
	r := w.replicas[i]
	j := w.replicas[n]
	if r.status != up || r.primary == nil || j.status != up || j.joining == 0 || w.inSync(n) {
		return false
	}
	if without(r13Counted) {
		return j.backup.Last() >= r.primary.Last() && r.primary.Stable() >= j.joining
	}
	k, ok := r.primary.Acknowledged(replicaName(n))
	if without(r13Holds) {
		return ok
	}
	if without(r13Stable) {
		return ok && k >= r.primary.Last()
	}
	return ok && k >= r.primary.Last() && r.primary.Stable() >= j.joining
}

func (w *world) admit(n int8) {
	w.g().inSync |= 1 << n
	w.g().offer = offer{}
	w.r(n).joining = 0
	w.setJoining(n, false)
}

// partition disconnects backup i from client j until heal.
func (w *world) partition(i, j int8) {
	g := w.g()
	g.left.Partitions--
	g.partitions |= partitionBit(j, i)
	w.clear(i, node(j))
	w.detach(i, j)
}

// detach reports to the primary that client j has disconnected from backup i.
func (w *world) detach(i, j int8) {
	if !w.scope.Attaching {
		return
	}
	r := w.r(i)
	r.answered[j] = 0
	if r.backup == nil {
		return
	}
	if number, ok := r.backup.Detach(sessionOf(j)); ok {
		w.send(i, r.primaryID, &packet{kind: detachRequest, session: sessionOf(j), number: number})
	}
}

// confirm handles a backup's report that a client has disconnected from it. Primary i sends that
// backup its log, then confirms that the session is detached.
func (w *world) confirm(i, to int8, p *packet) {
	r := w.r(i)
	if r.primary == nil {
		return
	}
	upTo, ok := r.primary.Detach(replicaName(to), p.session)
	if !ok {
		return
	}
	e := r.primary.Epoch()
	if !without(r11Follows) {
		w.send(i, to, &packet{kind: push, epoch: e, stable: r.primary.Stable(),
			runs: []run{r.primary.Push(r.primary.Stable())}, list: w.held(i)})
	}
	w.send(i, to, &packet{kind: confirmed, epoch: e, session: p.session, number: p.number, k: upTo})
}

// heal ends the partition between replica i and client j.
func (w *world) heal(i, j int8) {
	w.g().partitions &^= partitionBit(j, i)
	w.connect(i, node(j))
}

// helloEpoch returns the epoch that client s acknowledges when it connects to a backup. It is 0
// unless Scope.Attaching is set.
func (w *world) helloEpoch(s *source) epoch {
	if !w.scope.Attaching {
		return 0
	}
	return s.state.Epoch()
}

// helloBackups sends the epoch and retained data of client j to every live backup, except the one
// whose index is the second argument.
func (w *world) helloBackups(j, but int8) {
	s := w.sources[j]
	for i := range int8(w.scope.Replicas) {
		if i != but && w.scope.Attaching && w.alive(i) && w.replicas[i].primary == nil {
			w.send(node(j), i, &packet{kind: hello, epoch: s.state.Epoch(), list: w.messagesToResend(j),
				sealed: s.state.PendingRemoteOrder()})
		}
	}
}

// receiveHello records that client j has acknowledged epoch e and resent its data to backup i.
func (w *world) receiveHello(i, j int8, e epoch) {
	if r := w.r(i); r.primary == nil && w.scope.Attaching {
		r.answered[j] = e
		w.attach(i, j)
	}
}

// attach notifies the primary if client j is connected to backup i and has reached its epoch.
func (w *world) attach(i, j int8) {
	r := w.r(i)
	if r.backup == nil || r.answered[j] < r.backup.Epoch() || r.answered[j] == 0 {
		return
	}
	if r.backup.Attach(sessionOf(j)) {
		w.send(i, r.primaryID, &packet{kind: attachRequest, session: sessionOf(j)})
	}
}

// attachAll reports to the primary which clients are connected to backup i. Unless Scope.Attaching
// is set, it updates the primary directly instead of sending packets.
func (w *world) attachAll(i int8) {
	r := w.r(i)
	for j := range int8(w.scope.Sources) {
		if w.scope.Attaching {
			w.attach(i, j)
			continue
		}
		if r.asBackup().Attach(sessionOf(j)) && w.replicas[r.primaryID].status == up &&
			w.replicas[r.primaryID].primary != nil {
			w.r(r.primaryID).primary.Attach(replicaName(i), sessionOf(j))
		}
	}
}

// truncate compacts the logs of all modified replicas as far as possible.
func (w *world) truncate() {
	for i := range int8(w.scope.Replicas) {
		if w.owned&(1<<(ownReplica+int(i))) == 0 || w.replicas[i].status != up {
			continue
		}
		r := w.replicas[i]
		if k := w.completed(r); r.primary != nil {
			r.primary.Compact(k)
		} else {
			r.asBackup().Compact(k)
		}
	}
}
