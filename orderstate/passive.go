package orderstate

// AdoptCheckpoint says that the application can have the state of another replica, after the turn k as the
// epoch in has ordered it, and needn't execute what is up to there: that is how a passive backup
// gets on (FIG. 2). Nothing that Next has handed out may still wait for what is up to k. It says
// false, and changes nothing, unless k is known to be stable (R15), and the same turn here.
func (b *Backup) AdoptCheckpoint(k OrderNum, in Epoch) bool {
	stable := b.stable
	if without(r15Stable) {
		stable = b.Last()
	}
	if k <= b.executed || k > stable || b.h.epochs.void(in, k) && !without(r15Void) {
		return false
	}
	b.executed = k
	b.h.forget(k)
	return true
}
