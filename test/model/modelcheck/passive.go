package modelcheck

import (
	"slices"
)

// checkpoint is a donor's state, which a passive backup adopts instead of executing (FIG. 2).
type checkpoint struct {
	executed []turn
	in       epoch // the donor's epoch; 0 if there is no checkpoint
}

func (c checkpoint) appendTo(b []byte) []byte {
	b = appendInts(b, uint64(c.in), uint64(len(c.executed)))
	for _, t := range c.executed {
		b = t.appendTo(b)
	}
	return b
}

// isPassive reports whether replica i is one of the last Scope.Passive replicas.
func (w *world) isPassive(i int8) bool { return int(i) >= w.scope.Replicas-w.scope.Passive }

// mayPull reports whether passive backup i can fetch a newer checkpoint from a donor in its epoch.
func (w *world) mayPull(i, donor int8) bool {
	r := w.replicas[i]
	d := w.replicas[donor]
	if i == donor || !w.isPassive(i) || r.status != up || r.backup == nil || d.status != up || !w.inSync(donor) ||
		w.awaitsEffect(d) || len(d.executed) <= max(len(r.executed), len(r.pulled.executed)) {
		return false
	}
	e := r.backup.Epoch()
	return d.primary != nil && d.primary.Epoch() == e ||
		d.backup != nil && d.backup.Started() && d.backup.Epoch() == e && !w.isPassive(donor)
}

// pull transfers the donor's checkpoint to passive backup i.
func (w *world) pull(i, donor int8) {
	w.g().left.Pulls--
	r := w.r(i)
	r.pulled = checkpoint{slices.Clone(w.replicas[donor].executed), r.backup.Epoch()}
}

// adoptCheckpoint installs the pulled checkpoint once it is stable.
func (w *world) adoptCheckpoint(i int8) {
	r := w.replicas[i]
	if r.status != up || r.backup == nil || r.pulled.in == 0 {
		return
	}
	r = w.r(i)
	if r.backup.AdoptCheckpoint(orderNum(len(r.pulled.executed)), r.pulled.in) {
		w.logf("S%d adopts the checkpoint at %d", i+1, len(r.pulled.executed))
		r.executed = r.pulled.executed
		r.pulled = checkpoint{}
	}
}
