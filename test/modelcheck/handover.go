package modelcheck

// handing is how far a primary has come in handing over (R14).
type handover struct {
	to    int8
	stage stage
}

type stage uint8

const (
	noHandover stage = iota
	draining         // its gate is shut, until all is stable
	proposed         // it has asked the store, and isn't certain what became of that
)

// offer is a transaction on its way to the store: it may take place at any time, or never. The zero
// value is none.
type offer struct {
	epoch epoch // in whose name
	to    int8
	first orderNum
}

// enabledHandover appends what a replica can do about a handover.
func (w *world) enabledHandover(i int8, as []action) []action {
	r, g := w.replicas[i], w.record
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

// shutGate: a primary orders nothing more, and its backups get what they may lack.
func (w *world) startHandover(i, to int8) {
	w.g().left.Handovers--
	r := w.r(i)
	r.serving, r.handover = false, handover{to, draining}
	w.multicast(i, r.primary.Push(r.primary.Stable()), w.held(i))
}

func (w *world) proposeHandover(i int8) {
	r := w.r(i)
	r.handover.stage = proposed
	first, _ := r.primary.HandoverPoint()
	w.g().offer = offer{r.primary.Epoch(), r.handover.to, first}
}

// passOn: the transaction takes place, if it may. Whom it makes primary needn't live.
func (w *world) commitHandover() {
	g := w.g()
	o := g.offer
	if g.offer = (offer{}); g.epoch != o.epoch || !w.inSync(o.to) {
		w.logf("it is refused")
		return
	}
	if w.scope.Leaving {
		g.inSync &^= 1 << g.primary
	}
	w.beginEpoch(o.to, o.first)
	if w.scope.Raises && g.raised == 0 {
		g.raised = g.epoch
	}
}

// stableIn says whether an epoch is at Stable. The store says so, and only a handover changes it.
func (w *world) stableIn(e epoch) bool {
	return w.scope.Level == Stable || w.record.raised != 0 && e >= w.record.raised
}

// makeSure: a primary changes who is in-sync, though nothing is to be changed. If the store lets
// it, no handover can take place any more, and it leads on. If not, another one leads.
func (w *world) resolveHandover(i int8) {
	r := w.r(i)
	if w.record.primary != i || w.record.epoch != r.primary.Epoch() {
		w.demote(i)
		return
	}
	if !without(r14Certain) {
		w.g().offer = offer{}
	}
	r.serving, r.handover = true, handover{}
	w.releaseReplies(i)
}

// yields: who asks a primary that may have handed over was handed over to, or elected after that.
func (w *world) demoteIfSucceeded(i int8, e epoch) {
	if r := w.replicas[i]; r.primary != nil && r.handover.stage == proposed && e > r.primary.Epoch() {
		w.demote(i)
	}
}

// demote makes a backup of a primary that has handed over, unless it was to leave, or was deposed.
func (w *world) demote(i int8) {
	if !w.inSync(i) {
		w.end(i, gone)
		return
	}
	r := w.r(i)
	if w.awaitsEffect(r) {
		w.fail("R14: S%d has handed over in the middle of a turn, which can't go on as a backup's", i+1)
	}
	b, err := r.primary.Demote()
	if err != nil {
		w.fail("S%d has handed over: %w", i+1, err)
		return
	}
	r.acked = acked{r.primary.Epoch(), b.Last()}
	r.backup, r.primary, r.handover, r.replies, r.primaryID = b, nil, handover{}, nil, i
}

// succeed: a backup sees in the store that it was handed over to.
func (w *world) acceptHandover(i int8) {
	r, g := w.r(i), w.record
	if without(r14Store) { // it would hear of it from who hands over, if that lives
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
