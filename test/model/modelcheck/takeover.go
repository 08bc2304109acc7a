package modelcheck

import (
	"errors"
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
)

// eligible reports whether replica i may be elected.
func (w *world) eligible(i int8) bool {
	r := w.replicas[i]
	return r.status == up && w.inSync(i) && r.backup != nil && (w.record.primary != i || r.recovering) &&
		w.record.epoch < w.scope.Epochs
}

// elect records replica i as the primary in etcd and begins its takeover.
func (w *world) elect(i int8) {
	g := w.g()
	if w.alive(g.primary) && !w.isRecovering(g.primary) {
		g.left.Depositions--
	}
	r := w.replicas[i]
	g.awaited = 0
	if r.logIncomplete {
		g.awaited = g.inSync
	}
	keepFormer := r.recovering || r.logIncomplete || w.membersMayLag(g.epoch) // it may have the longest log
	if !without(r8Former) && (!keepFormer || without(d6Former)) {
		g.inSync &^= 1 << g.primary
	}
	w.beginEpoch(i, 0)
	t, err := w.r(i).backup.BeginTakeover(g.epoch, w.peers(i), !w.stableIn(g.epoch))
	for j := range int8(w.scope.Sources) {
		if err == nil && w.isGroupClient(j) { // the calling group rule
			t.AwaitOnlyMessages(sessionOf(j))
		}
	}
	w.takeOver(i, t, err)
}

// beginEpoch applies an election or a handover to the record in etcd.
func (w *world) beginEpoch(i int8, first orderNum) {
	g := w.g()
	g.epoch++
	g.primary = i
	g.elected = g.now
	g.first = first
	g.offer = offer{}
	for n := range int8(w.scope.Replicas) { // unfinished joins restart in the new epoch
		if w.alive(n) && w.replicas[n].joining > 0 && !w.inSync(n) {
			if w.scope.QuorumCommit { // it may keep answering the former primary
				continue
			}
			w.end(n, absent)
		}
	}
}

// takeOver announces the new epoch to all peers and clients.
func (w *world) takeOver(i int8, t *orderstate.Takeover, err error) {
	if err != nil {
		w.fail("in-sync replica S%d cannot take over: %w", i+1, err)
		return
	}
	r := w.r(i)
	e := w.record.epoch
	r.backup = nil
	r.takeover = t
	r.primaryID = i
	for _, peer := range w.peers(i) {
		w.send(i, replicaNumber(peer), &packet{kind: newEpoch, epoch: e})
	}
	for j := range int8(w.scope.Sources) {
		w.send(i, node(j), &packet{kind: newEpoch, epoch: e})
	}
	w.completeTakeover(i)
}

func (w *world) peers(i int8) []name {
	var peers []name
	for n := range int8(w.scope.Replicas) {
		if n != i && w.inSync(n) {
			peers = append(peers, replicaName(n))
		}
	}
	return peers
}

// ids returns all message IDs that are possible in the scope.
func (w *world) ids() []orderstate.MessageID {
	var ids []orderstate.MessageID
	for j := range int8(w.scope.sessions()) {
		for q := range w.scope.Calls[j] + 1 {
			ids = append(ids, orderstate.MessageID{Session: sessionOf(j), SeqNum: seqNum(q)})
		}
	}
	if w.scope.Effects { // an effect result's ID is its order number
		for k := range len(ids) {
			ids = append(ids, orderstate.MessageID{Session: session(w.scope.Sources + k + 1)})
		}
	}
	return ids
}

// held returns the messages that replica i holds.
func (w *world) held(i int8) []message {
	var list []message
	for _, id := range w.ids() {
		if m, ok := w.replicas[i].history().Lookup(id); ok {
			list = append(list, m)
		}
	}
	return list
}

// runs groups entries into consecutive runs of one epoch each.
func runs(known []orderstate.Ordered, h *orderstate.History) []run {
	var rs []run
	for _, o := range known {
		if o.Kind.IsControl() && without(r123Control) {
			continue
		}
		last := len(rs) - 1
		if last < 0 || rs[last].Epoch != o.Epoch || rs[last].Last()+1 != o.OrderNum {
			first, _ := h.StartOf(o.Epoch)
			rs = append(rs,
				run{Envelope: orderstate.Envelope{Epoch: o.Epoch, EpochFirst: first, First: o.OrderNum}})
			last++
		}
		rs[last].Count++
		rs[last].Entries = append(rs[last].Entries, o.OrderInfo)
	}
	return rs
}

// preparePeer makes replica i acknowledge epoch e and send its log to the new primary.
func (w *world) preparePeer(i, from int8, e epoch) {
	r := w.r(i)
	w.demoteIfSucceeded(i, e)
	w.restartIfDeposed(i, e)
	f := r.asBackup()
	if f == nil {
		return
	}
	known, err := f.Prepare(e)
	if err != nil {
		w.checkBackupError(i, err)
		return
	}
	r.primaryID = from
	r.recovering = false
	w.send(i, from, &packet{
		kind: peerState, epoch: e, table: slices.Clone(f.History().Starts()),
		runs: runs(known, f.History()), list: w.held(i),
	})
}

// mergePeer delivers a peer's log to the takeover of replica i.
func (w *world) mergePeer(i, from int8, p *packet) {
	r := w.r(i)
	if r.takeover == nil || r.takeover.Epoch() != p.epoch {
		return
	}
	if err := r.takeover.MergePeer(p.table, p.runs); err != nil {
		w.fail("S%d: merge from S%d: %w", i+1, from+1, err)
	}
	w.replicate(i, nil, p.list)
	r.takeover.FinishPeer(replicaName(from))
	w.completeTakeover(i)
}

// prepareSession makes client j acknowledge epoch e and send its retained data to the new primary.
func (w *world) prepareSession(j, from int8, e epoch) {
	s := w.s(j)
	isNew := w.enterEpoch(s, e)
	if s.state.Epoch() != e {
		return
	}
	if isNew {
		w.helloBackups(j, from)
	}
	w.send(node(j), from, &packet{kind: sessionState, epoch: e, sealed: s.state.PendingRemoteOrder(),
		list: w.messagesToResend(j)})
}

// enterEpoch reports whether e is new to s, and if so drops the replies that s has not accepted.
func (w *world) enterEpoch(s *source, e epoch) bool {
	if !s.state.NewEpoch(e) {
		return false
	}
	s.ready = false
	for i := range s.calls {
		s.calls[i].waiting = orderstate.Reply{}
	}
	s.read.waiting, s.chat.waiting = orderstate.Reply{}, output{}
	return true
}

// mergeSession delivers the data of client j to the takeover of replica i.
func (w *world) mergeSession(i int8, j int8, p *packet) {
	r := w.r(i)
	if w.scope.Reads > 0 && w.scope.Level == Stable {
		r.epochAcks |= 1 << j
	}
	if r.takeover == nil || r.takeover.Epoch() != p.epoch {
		return
	}
	if err := r.takeover.MergeSession(unsealAll(p.sealed)); err != nil {
		w.fail("S%d: merge from C%d: %w", i+1, j+1, err)
	}
	w.replicate(i, nil, p.list)
	r.takeover.FinishSession(sessionOf(j))
	w.completeTakeover(i)
}

// waitsFor reports whether the takeover of replica i is waiting for client j.
func (w *world) waitsFor(i, j int8) bool {
	r := w.replicas[i]
	if r.status != up || r.takeover == nil {
		return false
	}
	_, sessions := r.takeover.Waiting()
	return slices.Contains(sessions, sessionOf(j))
}

// timeOutSession stops a takeover from waiting for client j. The old lease has expired by then.
func (w *world) timeOutSession(i, j int8) {
	r := w.r(i)
	g := w.g()
	g.expiredBelow = max(g.expiredBelow, r.takeover.Epoch())
	if w.sessionAlive(j) {
		g.left.Skips--
		g.skipped |= 1 << j
	}
	r.takeover.FinishSession(sessionOf(j))
	w.completeTakeover(i)
}

// completeTakeover starts the epoch of replica i if no response is outstanding.
func (w *world) completeTakeover(i int8) {
	r := w.r(i)
	if r.takeover == nil {
		return
	}
	w.skipPeer(i)
	if peers, _ := r.takeover.Waiting(); len(peers) == 0 {
		w.fetch(i) // peers may have received more messages since they responded (¶47)
	}
	if peers, sessions := r.takeover.Waiting(); len(peers)+len(sessions) > 0 {
		w.logf("takeover of S%d waits for peers %v and sessions %v", i+1, peers, sessions)
		if w.record.first != 0 && w.record.primary == i {
			w.fail("S%d waits for peers %v and sessions %v, but a handover needs no wait", i+1, peers, sessions)
		}
		return
	}
	limit := w.scope.Max
	if w.stableIn(w.record.epoch) {
		limit = 0
	}
	held := r.takeover.Clone().History() // Complete drops unordered messages
	p, tail, err := r.takeover.Complete(limit)
	if errors.As(err, new(*orderstate.FencedError)) {
		w.logf("S%d: %v", i+1, err)
		return
	}
	if err != nil {
		w.fail("in-sync replica S%d cannot take over: %w", i+1, err)
		return
	}
	w.logf("S%d: epoch %d starts at %d", i+1, p.Epoch(), p.First())
	w.setLevel(p)
	w.execute(r, tail)
	r.primary = p
	r.takeover = nil
	r.answered = [maxSources]epoch{}
	r.recovering = false
	r.logIncomplete = false
	if w.record.primary == i { // a deposed primary never starts serving
		w.checkNoLoss(i, held)
		w.forgetLost(p.First() - 1)
	}
	_, members := p.Required()
	for _, m := range members {
		w.sendStart(i, replicaNumber(m))
	}
	w.startServing(i)
}

// sendStart sends the epoch's start and the unstable entries to a peer.
func (w *world) sendStart(i, to int8) {
	p := w.replicas[i].primary
	start := &packet{
		kind: epochStart, epoch: p.Epoch(), first: p.First(), stable: p.Stable(),
		table: slices.Clone(p.History().Starts()), runs: []run{p.Push(p.Stable())}, list: w.held(i),
	}
	if w.scope.Attaching { // use two packets, so that the epoch's start can arrive without the entries
		push := &packet{kind: push, epoch: p.Epoch(), stable: p.Stable(), runs: start.runs, list: start.list}
		start.runs = nil
		start.list = nil
		w.send(i, to, start)
		w.send(i, to, push)
		return
	}
	w.send(i, to, start)
}

// startBackup delivers the epoch's start to backup i.
func (w *world) startBackup(i, from int8, p *packet) {
	r := w.r(i)
	w.demoteIfSucceeded(i, p.epoch)
	f := r.asBackup()
	if f == nil {
		return
	}
	if _, err := f.Start(p.epoch, p.first, p.table); err != nil {
		w.checkBackupError(i, err)
		return
	}
	r.primaryID = from
	w.replicate(i, p.runs, p.list)
	r.logIncomplete = r.logIncomplete && f.History().Last()+1 < p.first
	f.LearnStable(p.epoch, p.stable)
	w.attachAll(i)
}

// startServing lets primary i accept calls once it is ready, and sends clients the epoch's start.
func (w *world) startServing(i int8) {
	r := w.r(i)
	if r.serving || r.primary == nil || w.awaitsEffect(r) || !r.primary.ReadyToServe() ||
		r.handover.stage != noHandover {
		return
	}
	r.serving = true
	for j := range int8(w.scope.Sources) {
		w.sendClientStart(i, j)
	}
}

func (w *world) sendClientStart(i, j int8) {
	p := w.replicas[i].primary
	number, members := p.Required()
	w.send(i, node(j), &packet{kind: epochStart, epoch: p.Epoch(), first: p.First(), stable: p.Stable(),
		table: slices.Clone(p.History().Starts()), number: number, members: members})
}

// resumeClient delivers the epoch's start to client j, which retries its calls.
func (w *world) resumeClient(j, from int8, p *packet) {
	s := w.s(j)
	if w.enterEpoch(s, p.epoch) {
		w.helloBackups(j, from)
	}
	known := s.ready && s.state.Epoch() == p.epoch
	err := s.state.Start(p.epoch, p.first, p.stable, p.table)
	switch {
	case errors.As(err, new(*orderstate.FencedError)):
		return
	case errors.As(err, new(*orderstate.LostError)):
		w.reportLoss(j, err)
		return
	case err != nil:
		w.fail("C%d: %w", j+1, err)
	}
	s.primaryID = from
	s.ready = true
	s.state.Require(p.epoch, p.number, p.members)
	w.acceptReplies(j)
	if !known {
		w.retry(j)
	}
}
