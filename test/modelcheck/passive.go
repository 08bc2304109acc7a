package modelcheck

import (
	"slices"
)

// This file has passive backups (FIG. 2), in scopes with Passive: they take the states of others
// instead of turns.

// state is another replica's, after some turns, which a passive backup has received.
type checkpoint struct {
	executed []turn
	in       epoch // as which has ordered them; 0: there is none
}

func (c checkpoint) appendTo(b []byte) []byte {
	b = appendInts(b, uint64(c.in), uint64(len(c.executed)))
	for _, t := range c.executed {
		b = t.appendTo(b)
	}
	return b
}

// isPassive says so of a replica: of the last ones in a scope.
func (w *world) isPassive(i int8) bool { return int(i) >= w.scope.Replicas-w.scope.Passive }

// mayPull says whether a passive backup may ask a donor for its state: one that is in the same
// epoch, which has started there.
func (w *world) mayPull(i, donor int8) bool {
	r, d := w.replicas[i], w.replicas[donor]
	if i == donor || !w.isPassive(i) || r.status != up || r.backup == nil || d.status != up || !w.inSync(donor) ||
		w.awaitsEffect(d) || len(d.executed) <= max(len(r.executed), len(r.pulled.executed)) {
		return false
	}
	e := r.backup.Epoch()
	return d.primary != nil && d.primary.Epoch() == e ||
		d.backup != nil && d.backup.Started() && d.backup.Epoch() == e && !w.isPassive(donor)
}

// pull: a passive backup has received a donor's state.
func (w *world) pull(i, donor int8) {
	w.g().left.Pulls--
	r := w.r(i)
	r.pulled = checkpoint{slices.Clone(w.replicas[donor].executed), r.backup.Epoch()}
}

// restores makes the state that was received the backup's own, as soon as it counts (R15).
func (w *world) adoptCheckpoint(i int8) {
	r := w.replicas[i]
	if r.status != up || r.backup == nil || r.pulled.in == 0 {
		return
	}
	if r = w.r(i); r.backup.AdoptCheckpoint(orderNum(len(r.pulled.executed)), r.pulled.in) {
		w.logf("S%d has the state after %d", i+1, len(r.pulled.executed))
		r.executed, r.pulled = r.pulled.executed, checkpoint{}
	}
}
