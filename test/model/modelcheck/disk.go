package modelcheck

import (
	"slices"

	"github.com/understudy-rpc/understudy/orderstate"
)

// disk is a replica's storage in scopes with Disks. Only the durable journal survives a crash.
type disk struct {
	written, durable *journal // nil if empty
}

// isDurable reports whether all writes have been synced.
func (d disk) isDurable() bool {
	return d.written == nil || d.durable != nil && len(d.written.executed) == len(d.durable.executed) &&
		d.written.last() == d.durable.last() && slices.Equal(d.written.starts, d.durable.starts)
}

// isRecovering reports whether replica i has restarted from disk and not yet joined a takeover.
func (w *world) isRecovering(i int8) bool {
	r := w.replicas[i]
	return r.status == up && r.recovering && r.backup != nil
}

// journal is an immutable checkpoint with the log after it.
type journal struct {
	state    *orderstate.History // the protocol state at the checkpoint
	executed []turn              // the turns in the checkpoint
	starts   []orderstate.Start
	order    []orderstate.Ordered
	messages []message
}

func (j *journal) appendTo(b []byte) []byte {
	if j == nil {
		return append(b, 0)
	}
	b = appendInts(b, uint64(len(j.executed))+1, uint64(len(j.order)), uint64(len(j.starts)))
	for _, t := range j.executed {
		b = t.appendTo(b)
	}
	for _, o := range j.order {
		b = appendInts(newTurn(o).appendTo(b), uint64(o.Epoch), o.Digest)
	}
	for _, s := range j.starts {
		b = appendInts(b, uint64(s.Epoch), uint64(s.First))
	}
	return b
}

// has reports whether the checkpoint or the log includes a message.
func (j *journal) has(id orderstate.MessageID) bool {
	return j != nil && (slices.ContainsFunc(j.executed, func(t turn) bool { return t.is(id) }) ||
		slices.ContainsFunc(j.messages, func(m message) bool { return m.MessageID == id }))
}

// last returns the journal's last order number.
func (j *journal) last() orderNum {
	if j == nil {
		return 0
	}
	return orderNum(len(j.executed) + len(j.order))
}

// checkpointAt returns a journal with a checkpoint at entry k and the later entries of r.
func (r *replica) checkpointAt(k orderNum) *journal {
	h := r.history()
	state, err := orderstate.NewHistory(k, h.TimeAt(k), h.Starts(), h.SessionStates(k))
	must(err)
	d := &journal{state: state, executed: slices.Clone(r.executed[:k]), starts: slices.Clone(h.Starts())}
	return d.with(h)
}

// with returns a copy of j extended by the newer entries of h.
func (j *journal) with(h *orderstate.History) *journal {
	c := *j
	c.starts = slices.Clone(h.Starts())
	c.order = slices.Clone(j.order)
	c.messages = slices.Clone(j.messages)
	for _, o := range h.Above(j.last()) {
		c.order = append(c.order, o)
		if m, ok := h.Lookup(o.Message()); ok {
			c.messages = append(c.messages, m)
		}
	}
	return &c
}

// writeJournals writes the new entries of every modified replica, without syncing them.
func (w *world) writeJournals() {
	for i := range int8(w.scope.Replicas) {
		if w.owned&(1<<(ownReplica+int(i))) == 0 || w.replicas[i].status != up {
			continue
		}
		r := w.r(i)
		if r.disk.written == nil { // a new replica
			r.disk.written = r.checkpointAt(orderNum(len(r.executed)))
			if r.joinedAt == 0 || !without(d3Joiner) {
				r.disk.durable = r.disk.written
			}
			w.reportDurable(i)
			continue
		}
		if h := r.history(); h.Last() > r.disk.written.last() || !slices.Equal(h.Starts(), r.disk.written.starts) {
			r.disk.written = r.disk.written.with(h)
		}
		if k := orderNum(len(r.executed)); w.scope.Truncate && !w.awaitsEffect(r) &&
			k > orderNum(len(r.disk.written.executed)) && (k <= r.stable() || without(d1)) {
			r.disk.written = r.checkpointAt(k)
			r.disk.durable = r.disk.written // committing a checkpoint syncs all earlier writes
			w.reportDurable(i)
		}
	}
}

func (r *replica) epoch() epoch {
	if r.primary != nil {
		return r.primary.Epoch()
	}
	return r.asBackup().Epoch()
}

// allJoining reports whether all replicas are waiting to join.
func (w *world) allJoining() bool {
	return !slices.ContainsFunc(w.replicas[:w.scope.Replicas], func(r *replica) bool { return r.status != absent })
}

// waitsFor reports whether the takeover of r is waiting for peer n.
func (r *replica) waitsFor(n int8) bool {
	peers, _ := r.takeover.Waiting()
	return slices.Contains(peers, replicaName(n))
}

// stable returns the stable point of r, or 0 during a takeover.
func (r *replica) stable() orderNum {
	switch {
	case r.primary != nil:
		return r.primary.Stable()
	case r.backup != nil:
		return r.backup.Stable()
	}
	return 0
}

// flush syncs the disk of replica i.
func (w *world) flush(i int8) {
	r := w.r(i)
	r.disk.durable = r.disk.written
	w.reportDurable(i)
}

// reportDurable passes the durable position to the protocol state, which may then acknowledge it.
func (w *world) reportDurable(i int8) {
	r := w.r(i)
	d := r.disk.durable
	switch {
	case d == nil && without(d3Joiner):
		d = r.disk.written
	case d == nil:
		d = new(journal)
	}
	var e epoch
	if n := len(d.starts); n > 0 {
		e = d.starts[n-1].Epoch
	}
	switch {
	case r.primary != nil:
		r.primary.SetDurable(e, d.last())
		w.advance(i)
	case r.takeover != nil:
		r.takeover.SetDurable(e, d.last())
	default:
		r.backup.SetDurable(e, d.last())
	}
}

// isDurable reports whether entry k is on the disk of primary i, or does not need to be.
func (w *world) isDurable(i int8, k orderNum) bool {
	return !w.scope.Disks || w.scope.Level != Stable || without(d3Primary) || w.replicas[i].disk.durable.last() >= k
}

// restart restarts a crashed replica, with an empty disk if lost is set.
func (w *world) restart(i int8, lost bool) {
	g := w.g()
	r := w.r(i)
	g.left.Restarts--
	if lost {
		g.left.LostDisks--
		r.disk = disk{}
	}
	w.newIncarnation(i)
}

// newIncarnation recovers replica i from its journal if it has one and is still in-sync. Otherwise
// the replica must rejoin. Unsynced writes survive if the process did not crash.
func (w *world) newIncarnation(i int8) {
	g := w.record
	r := w.r(i)
	d := r.disk.written
	*r = replica{status: absent}
	if !w.inSync(i) || d == nil && !without(d4) {
		return
	}
	*r = replica{status: up, recovering: true, logIncomplete: w.scope.Level != Stable, primaryID: g.primary,
		disk: disk{d, d}}
	r.backup = w.recoverBackup(d)
	if d != nil {
		r.executed = slices.Clone(d.executed)
	}
	for n := range int8(maxNodes) {
		if n != i && (n >= maxReplicas && n-maxReplicas < int8(w.scope.Sources) || n < int8(w.scope.Replicas)) {
			w.clear(n, i) // packets of the previous incarnation can no longer arrive
			w.connect(min(n, i), max(n, i))
		}
	}
}

func (w *world) recoverBackup(d *journal) *orderstate.Backup {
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
		w.fail("journal replay failed: %w", err)
	}
	return b
}

// restartIfDeposed makes a primary or takeover recover from its journal when it sees a newer epoch.
func (w *world) restartIfDeposed(i int8, e epoch) {
	if r := w.replicas[i]; w.scope.Disks && r.backup == nil && r.epoch() < e {
		w.logf("S%d is deposed and restarts", i+1)
		w.end(i, gone)
		w.r(i).disk = r.disk
		w.newIncarnation(i)
	}
}

// waitsForRecovery reports whether a takeover must wait for crashed in-sync peers. Below Stable,
// their disks may have entries that a recovered replica is missing.
func (w *world) waitsForRecovery(i int8) bool {
	r := w.replicas[i]
	return r.logIncomplete && r.takeover != nil && !without(d6Waits)
}
