package modelcheck

import (
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
)

// disk is what is left of a replica when its process has ended, in scopes with Disks.
type disk struct {
	written, durable *kept // nil: nothing
}

// isDurable says whether all that was written is.
func (d disk) isDurable() bool {
	return d.written == nil || d.durable != nil && len(d.written.executed) == len(d.durable.executed) &&
		d.written.last() == d.durable.last() && slices.Equal(d.written.starts, d.durable.starts)
}

// idles says whether a replica is an heir whom nobody counts yet, as what it is now.
func (w *world) idles(i int8) bool {
	r := w.replicas[i]
	return r.fate == up && r.heir && r.backup != nil
}

// kept is what a replica has written: a cut, which is the state after some turns, and what was
// ordered since. It doesn't change.
type kept struct {
	state    *orderstate.History // as of the cut
	executed []turn              // up to there
	starts   []orderstate.Start
	order    []orderstate.Ordered
	messages []message
}

func (k *kept) appendTo(b []byte) []byte {
	if k == nil {
		return append(b, 0)
	}
	b = appendInts(b, uint64(len(k.executed))+1, uint64(len(k.order)), uint64(len(k.starts)))
	for _, t := range k.executed {
		b = t.appendTo(b)
	}
	for _, o := range k.order {
		b = appendInts(turned(o).appendTo(b), uint64(o.Epoch), o.Digest)
	}
	for _, s := range k.starts {
		b = appendInts(b, uint64(s.Epoch), uint64(s.First))
	}
	return b
}

// has says whether a message was kept, or executed.
func (k *kept) has(id orderstate.MessageID) bool {
	return k != nil && (slices.ContainsFunc(k.executed, func(t turn) bool { return t.is(id) }) ||
		slices.ContainsFunc(k.messages, func(m message) bool { return m.MessageID == id }))
}

// last is up to where the order was kept.
func (k *kept) last() orderNum {
	if k == nil {
		return 0
	}
	return orderNum(len(k.executed) + len(k.order))
}

// cutAt is what a replica's disk has of the state after so many turns, and of what was ordered
// since.
func (r *replica) cutAt(k orderNum) *kept {
	h := r.history()
	state, err := orderstate.NewHistory(k, h.TimeAt(k), h.Starts(), h.SessionStates(k))
	must(err)
	d := &kept{state: state, executed: slices.Clone(r.executed[:k]), starts: slices.Clone(h.Starts())}
	return d.with(h)
}

// with is what was kept, and what a history has since.
func (k *kept) with(h *orderstate.History) *kept {
	c := *k
	c.starts = slices.Clone(h.Starts())
	c.order, c.messages = slices.Clone(k.order), slices.Clone(k.messages)
	for _, o := range h.Above(k.last()) {
		c.order = append(c.order, o)
		if m, ok := h.Has(o.Message()); ok {
			c.messages = append(c.messages, m)
		}
	}
	return &c
}

// writes: each replica writes at once what it comes to hold.
func (w *world) writes() {
	for i := range int8(w.scope.Replicas) {
		if w.owned&(1<<(ownReplica+int(i))) == 0 || w.replicas[i].fate != up {
			continue
		}
		r := w.r(i)
		if r.disk.written == nil { // it has just joined, or begun
			r.disk.written = r.cutAt(orderNum(len(r.executed)))
			if r.entered == 0 || !without(d3Joiner) {
				r.disk.durable = r.disk.written
			}
			w.settles(i)
			continue
		}
		if h := r.history(); h.Last() > r.disk.written.last() || !slices.Equal(h.Starts(), r.disk.written.starts) {
			r.disk.written = r.disk.written.with(h)
		}
		if k := orderNum(len(r.executed)); w.scope.Truncate && !w.isOut(r) &&
			k > orderNum(len(r.disk.written.executed)) && (k <= r.stable() || without(d1)) {
			r.disk.written = r.cutAt(k)
			r.disk.durable = r.disk.written // a cut is used when it is durable, with all that was written before
			w.settles(i)
		}
	}
}

func (r *replica) epoch() epoch {
	if r.primary != nil {
		return r.primary.Epoch()
	}
	return r.follows().Epoch()
}

// allJoin says whether all replicas live, and none has a state.
func (w *world) allJoin() bool {
	return !slices.ContainsFunc(w.replicas[:w.scope.Replicas], func(r *replica) bool { return r.fate != absent })
}

// waitsFor says whether a takeover waits for a peer.
func (r *replica) waitsFor(n int8) bool {
	peers, _ := r.takeover.Waiting()
	return slices.Contains(peers, replicaName(n))
}

// stable is what a replica knows to be stable.
func (r *replica) stable() orderNum {
	switch {
	case r.primary != nil:
		return r.primary.Stable()
	case r.backup != nil:
		return r.backup.Stable()
	}
	return 0
}

// flush: what was written is durable now.
func (w *world) flush(i int8) {
	r := w.r(i)
	r.disk.durable = r.disk.written
	w.settles(i)
}

// settles: what is durable may be acknowledged (D3).
func (w *world) settles(i int8) {
	r := w.r(i)
	d := r.disk.durable
	switch {
	case d == nil && without(d3Joiner):
		d = r.disk.written
	case d == nil:
		d = new(kept)
	}
	var e epoch
	if n := len(d.starts); n > 0 {
		e = d.starts[n-1].Epoch
	}
	switch {
	case r.primary != nil:
		r.primary.Durable(e, d.last())
		w.moved(i)
	case r.takeover != nil:
		r.takeover.Durable(e, d.last())
	default:
		r.backup.Durable(e, d.last())
	}
}

// isKept says whether a reply's turn is durable at the primary itself, where that is promised (D3).
func (w *world) isKept(i int8, k orderNum) bool {
	return !w.scope.Disks || w.scope.Level != Stable || without(d3Primary) || w.replicas[i].disk.durable.last() >= k
}

// restart starts a replica that has died. It is the heir of what it was, if its disk is whole, and
// that is in-sync still; else it joins.
func (w *world) restart(i int8, lost bool) {
	g, r := w.g(), w.r(i)
	g.left.Restarts--
	if lost {
		g.left.Lost--
		r.disk = disk{}
	}
	w.beginsAgain(i)
}

// beginsAgain begins another life of a replica. A process that lives has all that it has written.
func (w *world) beginsAgain(i int8) {
	g, r := w.record, w.r(i)
	d := r.disk.written
	*r = replica{fate: absent}
	if !w.inSync(i) || d == nil && !without(d4) {
		return
	}
	*r = replica{fate: up, heir: true, lacks: w.scope.Level != Stable, leader: g.primary, disk: disk{d, d}}
	r.backup = w.heir(d)
	if d != nil {
		r.executed = slices.Clone(d.executed)
	}
	for n := range int8(maxNodes) {
		if n != i && (n >= maxReplicas && n-maxReplicas < int8(w.scope.Sources) || n < int8(w.scope.Replicas)) {
			w.clear(n, i) // what it had sent has come before, or never does
			w.connect(min(n, i), max(n, i))
		}
	}
}

func (w *world) heir(d *kept) *orderstate.Backup {
	if d == nil {
		b, err := orderstate.RecoverBackup(newHistory(), w.record.epoch, true)
		must(err)
		return b
	}
	state, err := orderstate.NewHistory(orderNum(len(d.executed)), d.state.LastTime(), d.state.Starts(),
		d.state.SessionStates(d.state.Last()))
	must(err)
	b, err := orderstate.RecoverBackup(state, w.record.epoch, true)
	must(err)
	if err := b.Replay(d.starts, d.order, d.messages); err != nil {
		w.fail("D4: what was kept can't be used: %w", err)
	}
	return b
}

// asked: who leads, or takes over, and is asked by an heir that was elected in its place, is its
// own heir then.
func (w *world) asked(i int8, e epoch) {
	if r := w.replicas[i]; w.scope.Disks && r.backup == nil && r.epoch() < e {
		w.say("S%d is deposed, and begins again", i+1)
		w.end(i, gone)
		w.r(i).disk = r.disk
		w.beginsAgain(i)
	}
}

// waitsForHeirs says whether a takeover waits for who is in-sync and dead: an heir below Stable may
// lack what that has (D6).
func (w *world) waitsForHeirs(i int8) bool {
	r := w.replicas[i]
	return r.lacks && r.takeover != nil && !without(d6Waits)
}
