package modelcheck

import (
	"fmt"

	"github.com/understudy-rpc/understudy/orderstate"
)

// action is one state transition. x and y are nodes, or a client and the index of its call.
type action struct {
	do   verb
	x, y int8
	// optional marks faults and other actions that liveness must not depend on.
	optional bool
	other    bool   // the action belongs to the called group
	number   uint16 // if other is set, the action's index among those of the group that receives nested calls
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
	detectExit
	crash
	dropPackets
	resetStream
	elect
	timeOutSession
	evict
	restore
	join
	admit
	partition
	heal
	startRead
	beginRound
	deliverRead
	expireLease
	deliverOutput
	abortStream
	orderBarrier
	wait
	sendTick
	startHandover
	proposeHandover
	commitHandover
	resolveHandover
	acceptHandover
	flushDisk
	restart
	restartEmpty
	pullCheckpoint
	runEffect
	finishEffect
	timeOutCall
)

func (a action) String() string {
	if a.other {
		a.other = false
		return calledNames.Replace(a.String())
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
	case detectExit:
		return fmt.Sprintf("S%d detects the exit of C%d", a.x+1, a.y+1)
	case crash:
		return nodeName(a.x) + " crashes"
	case dropPackets:
		return fmt.Sprintf("lost: packets from %s to %s", nodeName(a.x), nodeName(a.y))
	case resetStream:
		return fmt.Sprintf("stream %s–%s is reset", nodeName(a.x), nodeName(a.y))
	case elect:
		return fmt.Sprintf("S%d is elected", a.x+1)
	case timeOutSession:
		return fmt.Sprintf("S%d times out C%d", a.x+1, a.y+1)
	case evict:
		return fmt.Sprintf("S%d evicts S%d", a.x+1, a.y+1)
	case restore:
		return fmt.Sprintf("etcd is restored with S%d in-sync", a.x+1)
	case join:
		return fmt.Sprintf("S%d joins with S%d's snapshot", a.x+1, a.y+1)
	case admit:
		return fmt.Sprintf("S%d becomes in-sync", a.x+1)
	case partition:
		return fmt.Sprintf("S%d is partitioned from C%d", a.x+1, a.y+1)
	case startRead:
		return fmt.Sprintf("C%d reads", a.x+1)
	case beginRound:
		return fmt.Sprintf("C%d's read begins a round", a.x+1)
	case deliverRead:
		return fmt.Sprintf("RPC of C%d's read", a.x+1)
	case expireLease:
		return "the old lease expires"
	case deliverOutput:
		return fmt.Sprintf("C%d receives an output", a.x+1)
	case abortStream:
		return fmt.Sprintf("S%d aborts C%d's stream", a.x+1, a.y+1)
	case orderBarrier:
		return fmt.Sprintf("S%d orders a barrier", a.x+1)
	case wait:
		return "time passes"
	case sendTick:
		return fmt.Sprintf("C%d sends a tick", a.x+1)
	case startHandover:
		return fmt.Sprintf("S%d stops serving to hand over to S%d", a.x+1, a.y+1)
	case proposeHandover:
		return fmt.Sprintf("S%d asks the store to make S%d primary", a.x+1, a.y+1)
	case commitHandover:
		return fmt.Sprintf("etcd processes S%d's handover", a.x+1)
	case resolveHandover:
		return fmt.Sprintf("S%d checks whether it is still primary", a.x+1)
	case acceptHandover:
		return fmt.Sprintf("S%d accepts the handover", a.x+1)
	case flushDisk:
		return fmt.Sprintf("S%d syncs its disk", a.x+1)
	case restart:
		return fmt.Sprintf("S%d restarts", a.x+1)
	case restartEmpty:
		return fmt.Sprintf("S%d restarts with an empty disk", a.x+1)
	case pullCheckpoint:
		return fmt.Sprintf("S%d receives S%d's state", a.x+1, a.y+1)
	case runEffect:
		return fmt.Sprintf("S%d runs a side effect", a.x+1)
	case finishEffect:
		return fmt.Sprintf("S%d orders the effect result", a.x+1)
	case timeOutCall:
		return fmt.Sprintf("S%d's nested call times out", a.x+1)
	default:
		return fmt.Sprintf("S%d reconnects to C%d", a.x+1, a.y+1)
	}
}

// enabled appends all possible actions in a deterministic order.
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
				as = append(as, action{do: dropPackets, x: from, y: to, optional: true})
			}
			if left.Resets > 0 && w.alive(from) && (from < to || len(w.links[between(to, from)].packets) == 0) {
				as = append(as, action{do: resetStream, x: min(from, to), y: max(from, to), optional: true})
			}
		}
	}
	return as
}

func (w *world) enabledSources(as []action) []action {
	left := &w.record.left
	for j := range int8(w.scope.Sources) {
		s := w.sources[j]
		if s.status != up {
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
				w.matchesEpoch(c.to, c.flight.epoch) && w.isServing(c.to) && (!w.scope.Chat || s.isNext(i)) {
				as = append(as, action{do: arrive, x: j, y: int8(i)})
			}
			if left.Losses > 0 {
				as = append(as, action{do: lose, x: j, y: int8(i), optional: true})
			}
		}
		if !w.isGroupClient(j) && len(s.calls) < w.scope.Calls[j] && waiting < w.scope.Outstanding && s.ready {
			as = append(as, action{do: issue, x: j, optional: true})
		}
		if w.needsRound(j) {
			as = append(as, action{do: beginRound, x: j})
		}
		isReader := !w.scope.Rounds || w.isForwarding(j)
		if isReader && s.reads < w.scope.Reads && !s.read.asked && s.ready {
			as = append(as, action{do: startRead, x: j, optional: true})
		}
		if f := s.read.flight; f != nil && (f.kind == reply || w.matchesEpoch(s.read.to, f.epoch) &&
			w.canServeRead(s.read.to, j)) {
			as = append(as, action{do: deliverRead, x: j})
		}
		if s.chat.flight != nil {
			as = append(as, action{do: deliverOutput, x: j})
		}
		if n := len(s.chat.ticks); n > 0 && s.chat.ticks[n-1] < w.record.now && s.ready {
			as = append(as, action{do: sendTick, x: j, optional: true})
		}
		if w.needsOrder(j) {
			as = append(as, action{do: ask, x: j})
		}
		if left.ClientCrashes > 0 && !w.isGroupClient(j) {
			as = append(as, action{do: crash, x: node(j), optional: true})
		}
		for i := range int8(w.scope.Replicas) {
			if w.partitioned(i, node(j)) {
				// A client's partition from the primary must eventually heal; one from a backup may
				// last forever.
				as = append(as, action{do: heal, x: i, y: j, optional: w.record.primary != i})
			} else if left.Partitions > 0 && w.alive(i) && w.inSync(i) && w.replicas[i].backup != nil {
				as = append(as, action{do: partition, x: i, y: j, optional: true})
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
	primaryAlive := w.alive(w.record.primary) && !w.isRecovering(w.record.primary)
	if w.scope.Reads > 0 && w.record.expiredBelow < w.record.epoch && w.record.epoch > 1 {
		as = append(as, action{do: expireLease})
	}
	if w.record.offer != (offer{}) {
		as = append(as, action{do: commitHandover, x: w.record.primary, optional: true})
	}
	if w.record.now < w.scope.Time {
		as = append(as, action{do: wait})
	}
	for i := range int8(w.scope.Replicas) {
		r := w.replicas[i]
		if r.status == absent {
			for donor := range int8(w.scope.Replicas) {
				if donor != i && w.mayJoin(i, donor) {
					as = append(as, action{do: join, x: i, y: donor, optional: true})
				}
			}
			continue
		}
		if r.status == isolated && left.Restores > 0 {
			as = append(as, action{do: restore, x: i, optional: true})
		}
		if r.status == gone && w.scope.Disks && left.Restarts > 0 {
			as = append(as, action{do: restart, x: i, optional: true})
			if left.LostDisks > 0 {
				as = append(as, action{do: restartEmpty, x: i, optional: true})
			}
		}
		if r.status != up {
			continue
		}
		if !r.disk.isDurable() {
			as = append(as, action{do: flushDisk, x: i})
		}
		if left.Crashes > 0 && (others > 1 || !w.inSync(i) || w.scope.Disks) {
			as = append(as, action{do: crash, x: i, optional: true})
		}
		if w.eligible(i) && (!primaryAlive || left.Depositions > 0) {
			as = append(as, action{do: elect, x: i, optional: primaryAlive})
		}
		if w.mayAdmit(i) {
			as = append(as, action{do: admit, x: i})
		}
		if r.primary != nil {
			if _, ok := r.primary.Unpushed(); ok && !without(r4) {
				as = append(as, action{do: idle, x: i})
			}
		} else if r.backup != nil && len(r.backup.Missing(1)) > 0 {
			as = append(as, action{do: fetch, x: i})
		}
		for j := range int8(w.scope.Sources) {
			if r.primary != nil && w.sources[j].status == gone && r.ended&(1<<j) == 0 {
				as = append(as, action{do: detectExit, x: i, y: j})
			}
			if j < maxSessions && w.waitsFor(i, j) && (!w.sessionAlive(j) || left.Skips > 0) &&
				(w.scope.Time == 0 || w.record.expiredBelow == w.record.epoch) {
				as = append(as, action{do: timeOutSession, x: i, y: j, optional: w.sessionAlive(j)})
			}
		}
		as = w.enabledControl(i, as)
		as = w.enabledHandover(i, as)
		as = w.enabledEffects(i, as)
		for donor := range int8(w.scope.Replicas) {
			if left.Pulls > 0 && w.mayPull(i, donor) {
				as = append(as, action{do: pullCheckpoint, x: i, y: donor, optional: true})
			}
		}
		if w.record.primary == i && r.backup == nil {
			for out := range int8(w.scope.Replicas) {
				gone := !w.alive(out) || w.isRecovering(out) && r.primary != nil || w.isFormerPrimary(out)
				if w.mustKeep(i, out) {
					continue
				}
				if out != i && w.counted(i, out) && (gone || left.Evictions > 0) && !w.waitsForRecovery(i) {
					as = append(as, action{do: evict, x: i, y: out, optional: !gone})
				}
			}
		}
	}
	return as
}

// apply returns the state after action a, without modifying w.
func (w *world) apply(a action) (to *world) {
	c := *w
	to = &c
	c.owned = 0
	c.violation = nil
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
		c.updateCallers()
	default:
		c.step(a)
	}
	c.settle()
	return to
}

// settle runs the follow-up work of every action within the same transition: journal writes,
// acknowledgements, checkpoint adoption, stream outputs and log compaction.
func (w *world) settle() {
	if w.scope.Disks {
		w.writeJournals()
	}
	for i := range int8(w.scope.Replicas) {
		if w.owned&(1<<(ownReplica+int(i))) != 0 {
			w.acknowledge(i)
			w.adoptCheckpoint(i)
		}
	}
	for i := range int8(w.scope.Replicas) {
		if w.scope.Chat {
			w.sendOutputs(i)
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
			w.receiveReply(a.x, int(a.y))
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
	case detectExit:
		w.detectExit(a.x, a.y)
	case crash:
		w.crash(a.x)
	case dropPackets:
		w.setLink(between(a.x, a.y), nil)
	case resetStream:
		w.resetStream(a.x, a.y)
	case elect:
		w.elect(a.x)
	case timeOutSession:
		w.timeOutSession(a.x, a.y)
	case evict:
		w.evict(a.x, a.y)
	case restore:
		w.restore(a.x)
	case join:
		w.join(a.x, a.y)
	case admit:
		w.admit(a.x)
	case partition:
		w.partition(a.x, a.y)
	case heal:
		w.heal(a.x, a.y)
	case startRead:
		w.issueRead(a.x)
	case beginRound:
		w.beginRound(a.x)
	case deliverRead:
		if w.sources[a.x].read.flight.kind == reply {
			w.receiveRead(a.x)
		} else {
			w.serveRead(a.x)
		}
	case expireLease:
		w.expireLease()
	case deliverOutput:
		w.receiveOutput(a.x)
	case abortStream, orderBarrier:
		w.orderControl(a)
	case wait:
		w.advanceTime()
	case sendTick:
		w.sendTick(a.x)
	case startHandover:
		w.startHandover(a.x, a.y)
	case proposeHandover:
		w.proposeHandover(a.x)
	case commitHandover:
		w.commitHandover()
	case resolveHandover:
		w.resolveHandover(a.x)
	case acceptHandover:
		w.acceptHandover(a.x)
	case flushDisk:
		w.flush(a.x)
	case restart, restartEmpty:
		w.restart(a.x, a.do == restartEmpty)
	case pullCheckpoint:
		w.pull(a.x, a.y)
	case runEffect:
		w.runEffect(a.x)
	case finishEffect:
		w.finishEffect(a.x)
	case timeOutCall:
		w.timeOutCall(a.x)
	}
}

// deliver processes the first packet of a link.
func (w *world) deliver(from, to int8) {
	packets := w.links[between(from, to)].packets
	p := packets[0]
	w.setLink(between(from, to), packets[1:])
	w.logf("%v", p)
	if to >= maxReplicas {
		w.toSource(to-maxReplicas, from, p)
		return
	}
	if from >= maxReplicas && !w.admitCaller(to, from-maxReplicas) {
		return
	}
	switch p.kind {
	case frame:
		w.replicate(to, unsealAll(p.sealed), p.list)
	case hello:
		w.replicate(to, unsealAll(p.sealed), p.list)
		w.receiveHello(to, from-maxReplicas, p.epoch)
	case ack:
		w.receiveAck(to, from, p)
	case push:
		w.replicate(to, p.runs, p.list)
		if f := w.r(to).asBackup(); f != nil {
			f.LearnStable(p.epoch, p.stable)
		}
	case newEpoch:
		w.preparePeer(to, from, p.epoch)
	case peerState:
		w.mergePeer(to, from, p)
	case sessionState:
		w.mergeSession(to, from-maxReplicas, p)
	case epochStart:
		w.startBackup(to, from, p)
	case detachRequest:
		w.confirm(to, from, p)
	case confirmed:
		if f := w.r(to).asBackup(); f != nil {
			f.ConfirmDetach(p.session, p.number, p.k)
		}
	case roundRequest:
		w.returnRound(to, from, p)
	case roundAck:
		if r := w.r(to); r.primary != nil {
			r.primary.AcknowledgeRound(replicaName(from), p.epoch, orderstate.ReadRound(p.number))
		}
	case clockTick:
		if r := w.r(to); r.ticked[from-maxReplicas].number < p.tick {
			r.ticked[from-maxReplicas] = tick{p.tick, w.record.now}
		}
	case attachRequest:
		if r := w.r(to); r.primary != nil {
			r.primary.Attach(replicaName(from), p.session)
			w.sendReplies(to)
		}
	}
}

func (w *world) toSource(j, from int8, p *packet) {
	switch p.kind {
	case ack:
		if w.isGroupClient(j) { // a client that is another group's primary also learns the epoch from acknowledgements
			w.enterEpoch(w.s(j), p.epoch)
		}
		w.s(j).state.Acknowledge(replicaName(from), p.epoch, p.k)
		w.acceptReplies(j)
	case newEpoch:
		w.prepareSession(j, from, p.epoch)
	case push:
		w.learn(j, p)
		w.acceptReplies(j)
	case epochStart:
		w.resumeClient(j, from, p)
	case requiredSet:
		w.s(j).state.Require(p.epoch, p.number, p.members)
		w.acceptReplies(j)
	}
}

// fetch copies a backup's missing messages from live processes (¶47). A takeover fetches only from
// its peers, because clients send their messages when they respond to it.
func (w *world) fetch(i int8) {
	r := w.r(i)
	var list []message
	for _, id := range r.asBackup().Missing(len(w.ids())) {
		for n := range int8(w.scope.Replicas) {
			if n == i || !w.alive(n) || r.takeover != nil && !w.inSync(n) {
				continue
			}
			if m, ok := w.replicas[n].history().Lookup(id); ok {
				list = append(list, m)
			}
		}
		for j := range int8(w.scope.Sources) {
			if sessionOf(j) != id.Session || r.takeover != nil || !w.alive(node(j)) || w.partitioned(node(j), i) ||
				w.usesRelay(j) {
				continue
			}
			for _, m := range w.sources[j].messages() {
				if m.MessageID == id {
					list = append(list, m)
				}
			}
		}
	}
	w.replicate(i, nil, list)
}
