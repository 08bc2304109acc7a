package modelcheck

import "github.com/understudy-rpc/understudy/orderstate"

// read is a read-only call. It goes only to the primary and is not ordered. Its reply carries the
// last order number that it observed.
type read struct {
	asked   bool
	floor   orderNum // the highest entry that any client had accepted when the read began
	to      int8
	flight  *packet
	round   orderstate.ReadRound // that the request waits for, in scopes with Rounds
	waiting orderstate.Reply
	effect  turn // the last effect result that the read observed
}

func (r *read) appendTo(b []byte) []byte {
	b = appendInts(b, uint64(r.floor), uint64(r.to), uint64(r.waiting.Epoch), uint64(r.waiting.OrderNum))
	b = r.effect.appendTo(appendBools(b, r.asked, r.flight != nil))
	if r.flight != nil {
		b = appendInts(b, uint64(r.flight.id), uint64(r.round))
	}
	return b
}

// issueRead starts the next read of client j.
func (w *world) issueRead(j int8) {
	s := w.s(j)
	s.reads++
	s.read = read{asked: true, floor: w.record.accepted}
	w.requestRead(j)
}

func (w *world) requestRead(j int8) {
	s := w.s(j)
	s.read.flight = nil
	s.read.waiting = orderstate.Reply{}
	s.read.round = 0
	s.read.to = s.primaryID
	if w.alive(s.primaryID) && !w.partitioned(s.primaryID, node(j)) {
		s.read.flight = w.intern(&packet{kind: request, epoch: s.state.Epoch(), k: s.state.HeldUpTo()})
	}
}

// undisputed reports whether no client can accept a reply from an older epoch. A takeover at Stable
// does not wait for sessions, so the old primary could serve stale reads within its lease. Calls
// therefore wait until all sessions acknowledge the epoch or that lease expires. A handover needs
// no wait, because the old primary has stopped serving.
func (w *world) undisputed(i int8) bool {
	r := w.replicas[i]
	if w.record.primary == i && w.record.first != 0 {
		return true
	}
	if e := r.primary.Epoch(); w.scope.Level != Stable || w.scope.Reads == 0 || e == 1 || w.record.expiredBelow >= e {
		return true
	}
	for j := range int8(w.scope.Sources) {
		if w.alive(node(j)) && !w.isForwarding(j) && r.epochAcks&(1<<j) == 0 {
			return false
		}
	}
	return true
}

// matchesEpoch returns false if replica i is the primary of an epoch other than e. It then rejects
// the request, and the client retries in the next epoch.
func (w *world) matchesEpoch(i int8, e epoch) bool {
	p := w.replicas[i].primary
	return p == nil || p.Epoch() == e
}

// isServing reports whether replica i can order a request now.
func (w *world) isServing(i int8) bool {
	r := w.replicas[i]
	return r.primary != nil && r.serving && !w.awaitsEffect(r) && (w.undisputed(i) || without(r124Calls))
}

// canServeRead reports whether primary i can serve a read of client j. A backup that is
// disconnected from the client could take over without waiting for the client or the lease. To
// prevent stale reads, such a backup must have every entry that the read observes and still be in
// this epoch.
func (w *world) canServeRead(i, j int8) bool {
	r := w.replicas[i]
	if r.primary == nil || w.awaitsEffect(r) || !r.serving && !(without(r14Reads) && r.handover.stage > 0) ||
		!w.undisputed(i) {
		return false
	}
	if r.primary.Epoch() < w.record.expiredBelow && !without(r10) { // a successor may have newer state
		return false
	}
	if !r.primary.CanReply(sessionOf(j), r.primary.Last()) && !w.hasQuorum(i, r.primary.Last()) {
		return false
	}
	if w.scope.Rounds {
		round := w.sources[j].read.round
		return round > 0 && w.confirmedRound(i) >= round
	}
	for _, backup := range r.primary.DetachedAt(sessionOf(j)) {
		f := w.replicas[replicaNumber(backup)].asBackup()
		if without(r11Reads) {
			continue
		}
		if f == nil {
			return false
		}
		if e, _, ok := f.Acknowledgement(); !ok || e != r.primary.Epoch() {
			return false
		}
	}
	return true
}

// needsRound reports whether the read of client j can arrive at its primary and begin a round.
func (w *world) needsRound(j int8) bool {
	r := &w.sources[j].read
	isUnreceived := w.scope.Rounds && r.flight != nil && r.round == 0
	return isUnreceived && w.matchesEpoch(r.to, r.flight.epoch) && w.isServing(r.to)
}

// beginRound sends the backups a round for the read of client j (the read index rule).
func (w *world) beginRound(j int8) {
	r := &w.s(j).read
	primary := w.r(r.to).primary
	r.round = primary.BeginRound()

	_, required := primary.Required()
	for _, backup := range required {
		w.send(r.to, replicaNumber(backup),
			&packet{kind: roundRequest, epoch: primary.Epoch(), number: uint64(r.round)})
	}
}

// returnRound makes replica i return a round, with the epoch that it acknowledges now.
func (w *world) returnRound(i, primary int8, p *packet) {
	backup := w.replicas[i].backup
	if backup == nil {
		return
	}
	if e, _, ok := backup.Acknowledgement(); ok {
		w.send(i, primary, &packet{kind: roundAck, epoch: e, number: p.number})
	}
}

// serveRead replies to the read of client j from the primary's current state.
func (w *world) serveRead(j int8) {
	s := w.s(j)
	to := s.read.to
	p := s.read.flight
	primary := w.replicas[to].primary
	number, members := primary.Required()
	w.logf("S%d serves a read of C%d at entry %d", to+1, j+1, primary.Last())
	s.read.flight = w.intern(&packet{
		kind: reply, epoch: p.epoch, k: primary.Last(), stable: primary.Stable(), number: number, members: members,
		sealed: []orderstate.Announcement{seal(primary.Multicast(sessionOf(j), p.k, primary.Last(), nil))},
		turn:   w.replicas[to].lastEffect(primary.Last()), hasQuorum: w.hasQuorum(to, primary.Last()),
	})
}

// receiveRead delivers the reply to the read of client j.
func (w *world) receiveRead(j int8) {
	s := w.s(j)
	p := s.read.flight
	s.read.flight = nil
	w.learn(j, p)
	s.state.Require(p.epoch, p.number, p.members)
	if p.epoch < w.record.expiredBelow && !without(r10) && !w.confirmLate(j, p) {
		w.logf("C%d drops the read: the primary lease has expired", j+1)
		return
	}
	s.read.waiting = orderstate.Reply{Epoch: p.epoch, OrderNum: p.k, Number: p.number, Stable: w.scope.Level == Stable}
	s.read.effect = p.turn
	w.acceptReplies(j)
}

// acceptRead completes a read if possible, and checks that it observed all earlier accepted calls.
func (w *world) acceptRead(j int8) {
	s := w.s(j)
	if s.read.waiting.Epoch == 0 {
		return
	}
	switch d := s.state.Accept(s.read.waiting); d {
	case orderstate.Accept:
		saw := s.read.waiting.OrderNum
		w.logf("C%d accepts the read at entry %d", j+1, saw)
		if saw < s.read.floor {
			w.fail("stale read: C%d read at entry %d of epoch %d after entry %d was accepted", j+1, saw,
				s.read.waiting.Epoch, s.read.floor)
		}
		w.observeEffect(s.read.effect)
		s.read = read{}
	case orderstate.Drop:
		s.read.waiting = orderstate.Reply{}
	}
}

// forgetLost records that a takeover lost the entries after n, so that a read which does not
// observe them is not reported as stale.
func (w *world) forgetLost(n orderNum) {
	if n >= w.record.accepted {
		return
	}
	w.g().accepted = n
	for j := range int8(w.scope.Sources) {
		if w.alive(node(j)) && w.sources[j].read.floor > n {
			w.s(j).read.floor = n
		}
	}
}

// expireLease expires the leases of all earlier primaries, so their replies are late.
func (w *world) expireLease() { w.g().expiredBelow = w.record.epoch }
