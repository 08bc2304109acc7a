package verify

import "github.com/understudy-rpc/understudy/orderstate"

// Live compares a backup's digests with those of its successive primaries.
type Live struct {
	build        uint64
	hasSnapshot  bool
	since        orderstate.OrderNum // later entries were ordered while this replica was a backup
	epoch        orderstate.Epoch    // the primary's
	primaryBuild uint64
	with         *Comparison // nil before the first message of an epoch
}

// NewLive returns the check of a replica that becomes a backup after entry since. hasSnapshot means
// that a snapshot would reflect the state in which a mismatch occurred. That is not so on a passive
// backup, which may have replaced its state meanwhile.
func NewLive(build uint64, hasSnapshot bool, since orderstate.OrderNum) Live {
	return Live{build: build, hasSnapshot: hasSnapshot, since: since}
}

// Demoted prepares the former primary of epoch e to compare its output with its successor's.
func (l *Live) Demoted(e orderstate.Epoch) {
	l.epoch = e
	l.with = NewComparison(false)
}

// SetPrimaryBuild records the build of the current primary.
func (l *Live) SetPrimaryBuild(build uint64) { l.primaryBuild = build }

// SameBuild reports whether the primary runs this replica's build.
func (l *Live) SameBuild() bool { return l.primaryBuild == l.build }

// CanCompareState reports whether a snapshot equal to the primary's proves that the states are
// equal.
func (l *Live) CanCompareState() bool { return l.SameBuild() && l.hasSnapshot }

// Receive stores the sums that the primary of epoch e has sent. See Comparison.Receive.
func (l *Live) Receive(e orderstate.Epoch, last orderstate.OrderNum, sums []uint64) error {
	// Each primary has its own sums. A replica without an earlier comparison has just joined.
	if l.with == nil || l.epoch != e {
		l.epoch = e
		l.with = NewComparison(l.with == nil)
	}
	return l.with.Receive(last, sums)
}

// RestartAfter records that the replica has adopted the primary's sum at entry k. It keeps the sums
// that await Check, because they may cover later entries and the primary does not send them again.
// A sum is the running total of the entries' digests. l.with is nil until a primary has sent one.
func (l *Live) RestartAfter(k orderstate.OrderNum) {
	next := NewComparisonAfter(k)
	if l.with != nil {
		next.pending = l.with.pending
		next.newest = l.with.newest
	}
	l.with = next
}

// Covers reports whether the entries up to k need no further comparison with the primary. Entries
// up to l.since precede this replica's time as a backup. l.with is nil until a primary has sent
// digests.
func (l *Live) Covers(k orderstate.OrderNum) bool {
	if k <= l.since {
		return true
	}
	return l.with != nil && k <= l.with.UpTo()
}

// CoveredUpTo returns the last entry for which Covers is true.
func (l *Live) CoveredUpTo() orderstate.OrderNum {
	if l.with == nil {
		return l.since
	}
	return max(l.since, l.with.UpTo())
}

// NeedsHistory reports whether the primary's earlier sums are needed to locate a mismatch.
func (l *Live) NeedsHistory() bool { return l.with != nil && l.with.Unlocated != nil }

// HasReceived reports whether sums of the primary await Check.
func (l *Live) HasReceived() bool { return l.with != nil && l.with.pending != nil }

// Check compares the received sums with the local ones. It returns the number of newly compared
// entries, and a mismatch or nil. It requires HasReceived.
func (l *Live) Check(local *Sums) (compared uint64, d *Mismatch) {
	before := l.with.UpTo()
	l.with.otherBuild = !l.SameBuild()
	d = l.with.FindMismatch(local)
	if before > 0 { // the first sum is only the baseline
		compared = uint64(l.with.UpTo() - before)
	}
	return compared, d
}

// Disconnected returns a mismatch whose entry was still unknown when the primary disconnected, or
// nil. It returns nil if a method whose mismatches never affected the state may explain it.
func (l *Live) Disconnected(e Evidence) (d *Mismatch) {
	if !l.NeedsHistory() {
		return nil
	}

	// Without an earlier comparison, the sums may have differed before this replica became a
	// backup.
	hasBaseline := l.with.UpTo() > 0 || l.since == 0
	mayBeHarmless := l.CanCompareState() && e.anyHarmless
	if !hasBaseline || mayBeHarmless {
		return nil
	}

	// This backup may campaign next. If it waited to locate the mismatch, it could be elected and
	// serve a state that has diverged.
	d = l.with.Unlocated
	l.with.Unlocated = nil
	return d
}

// Judge returns the verdict on a result of Check or Disconnected. A mismatch is significant if
// messages or status codes differ. l.since is the last entry before this replica became a backup.
func (l *Live) Judge(d *Mismatch) Verdict {
	if !l.SameBuild() && !d.Significant { // protobuf varies the text of its errors between builds
		return Verdict{}
	}
	// Only a recent entry shows that the builds are incompatible. A different build than the
	// primary's may have executed an older one.
	return Verdict{Mismatch: d, UpTo: max(d.Last, l.with.UpTo()), Replace: !l.CanCompareState(),
		Incompatible: !l.SameBuild() && d.Last > l.since}
}
