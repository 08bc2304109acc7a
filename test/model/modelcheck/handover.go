package modelcheck

// handover is the progress of a primary's handover.
type handover struct {
	to          int8
	stage       stage
	reconnected uint8 // a bit per client whose new stream waits until the primary serves again
}

type stage uint8

const (
	noHandover stage = iota
	draining         // not serving; waiting until all entries are stable
	proposed         // the etcd transaction was sent, and its result is unknown
)

// offer is a pending handover transaction, which may commit at any time or never. Zero means none.
type offer struct {
	epoch epoch // the proposing primary's epoch
	to    int8
	first orderNum
}

// enabledHandover appends the handover actions of replica i.
func (w *world) enabledHandover(i int8, as []action) []action {
	r := w.replicas[i]
	g := w.record
	switch {
	case r.primary == nil:
		if r.backup != nil && g.primary == i && r.backup.Epoch() < g.epoch {
			as = append(as, action{do: acceptHandover, x: i})
		}
		return as
	case r.handover.stage == noHandover:
		if r.serving && w.undisputed(i) && g.left.Handovers > 0 && g.epoch < w.scope.Epochs {
			for to := range int8(w.scope.Replicas) {
				if to != i && w.inSync(to) && w.member(i, to) {
					as = append(as, action{do: startHandover, x: i, y: to, optional: true})
				}
			}
		}
		return as
	case r.handover.stage == draining:
		over := w.scope.Leaving || !w.awaitsEffect(r) || without(r14Over)
		if _, ok := r.primary.HandoverPoint(); ok && over && r.effectResult == 0 {
			as = append(as, action{do: proposeHandover, x: i, y: r.handover.to, optional: true})
		}
	}
	return append(as, action{do: resolveHandover, x: i})
}

// startHandover stops primary i from ordering, and sends its unstable entries to the backups.
func (w *world) startHandover(i, to int8) {
	w.g().left.Handovers--
	r := w.r(i)
	r.serving = false
	r.handover = handover{to: to, stage: draining}
	w.multicast(i, r.primary.Push(r.primary.Stable()), w.held(i))
}

func (w *world) proposeHandover(i int8) {
	r := w.r(i)
	r.handover.stage = proposed
	first, _ := r.primary.HandoverPoint()
	w.g().offer = offer{r.primary.Epoch(), r.handover.to, first}
}

// commitHandover applies the pending transaction if it is still valid, even for a dead successor.
func (w *world) commitHandover() {
	g := w.g()
	o := g.offer
	g.offer = offer{}
	if g.epoch != o.epoch || !w.inSync(o.to) {
		w.logf("the transaction fails")
		return
	}
	if w.scope.Leaving {
		g.inSync &^= 1 << g.primary
	}
	w.beginEpoch(o.to, o.first)
	if w.scope.Switches && g.switched == 0 {
		g.switched = g.epoch
	}
	if w.scope.Raises && g.raised == 0 {
		g.raised = g.epoch
	}
}

// stableIn reports whether epoch e runs at level Stable. Only a handover changes the level.
func (w *world) stableIn(e epoch) bool {
	return w.scope.Level == Stable || w.record.raised != 0 && e >= w.record.raised
}

// resolveHandover rewrites the unchanged in-sync set, which invalidates a pending handover. The
// primary resumes serving if the write succeeds, and steps down otherwise.
func (w *world) resolveHandover(i int8) {
	r := w.r(i)
	if w.record.primary != i || w.record.epoch != r.primary.Epoch() {
		w.demote(i)
		return
	}
	if !without(r14Certain) {
		w.g().offer = offer{}
	}

	// The real primary's Welcome waits until it serves, and carries the epoch's start. A client
	// that lost the start with its previous stream would otherwise never retry its calls.
	for j := range int8(w.scope.Sources) {
		if r.handover.reconnected&(1<<j) != 0 {
			w.sendClientStart(i, j)
		}
	}

	r.serving = true
	r.handover = handover{}
	w.sendReplies(i)
}

// demoteIfSucceeded demotes a primary with a pending handover when it sees the newer epoch e.
func (w *world) demoteIfSucceeded(i int8, e epoch) {
	if r := w.replicas[i]; r.primary != nil && r.handover.stage == proposed && e > r.primary.Epoch() {
		w.demote(i)
	}
}

// demote turns a former primary into a backup, or stops it if it is no longer in-sync.
func (w *world) demote(i int8) {
	if !w.inSync(i) {
		w.end(i, gone)
		return
	}
	r := w.r(i)
	if w.awaitsEffect(r) {
		w.fail("S%d handed over in the middle of a turn", i+1)
	}
	b, err := r.primary.Demote()
	if err != nil {
		w.fail("S%d failed to step down: %w", i+1, err)
		return
	}
	r.acked = acked{r.primary.Epoch(), b.Last()}
	r.backup = b
	r.primary = nil
	r.handover = handover{}
	r.replies = nil
	r.joiners = 0
	r.primaryID = i
}

// acceptHandover starts the takeover of a backup that etcd names as the successor.
func (w *world) acceptHandover(i int8) {
	r := w.r(i)
	g := w.record
	if without(r14Store) { // deliberate bug: learn the epoch's start from the former primary instead of etcd
		former := false
		for n := range int8(w.scope.Replicas) {
			former = former || w.alive(n) && w.replicas[n].handover.stage == proposed
		}
		if !former {
			t, err := r.backup.BeginTakeover(g.epoch, w.peers(i), !w.stableIn(g.epoch))
			w.takeOver(i, t, err)
			return
		}
	}
	t, err := r.backup.AcceptHandover(g.epoch, g.first, w.peers(i))
	w.takeOver(i, t, err)
}
