package verify

import (
	"cmp"
	"fmt"
	"maps"

	"github.com/understudy-rpc/understudy/orderstate"
)

// Verdict is what a mismatch means for the replica. The zero Verdict means nothing.
type Verdict struct {
	Mismatch *Mismatch
	// UpTo is the last entry that was executed. Comparing or replacing the state at or after it
	// resolves the mismatch.
	UpTo orderstate.OrderNum
	// Replace means that a comparison cannot resolve the mismatch.
	Replace bool
	// Incompatible means that this build behaves differently from the group's release, unless an
	// earlier mismatch explains this one.
	Incompatible bool
}

// Quarantine records the evidence that a replica differs from its group. A quarantined replica
// stays in-sync and keeps its state and its log, because it may hold the last copy. But it is not
// ready, is no donor and no successor, does not campaign, and does not serve if it was elected.
//
// The zero value is empty.
type Quarantine struct {
	// If Stateless is set, a checkpoint resolves no mismatch, because it lacks whatever state the
	// service has.
	Stateless bool
	// Promotions counts an operator's promotions in progress, which suspend the quarantine.
	Promotions int

	// pending holds, by method, the mismatches since the state was last verified or replaced.
	pending map[string]Verdict
	// harmless is true for a method whose mismatches have always left the state equal to the
	// primary's, and false for one that was involved in a divergence. Harmless methods do not
	// quarantine: a frequent listing in map order would otherwise leave no electable backup.
	harmless map[string]bool
	// release shows that this build is incompatible with the primary's. A resync does not clear it.
	release *Mismatch
	// logVersion is the version that RequireConsent last received.
	logVersion string
	// replay describes the replay that has led to the state, until a primary vouches for that.
	replay unconfirmedReplay
}

// Add records a verdict with a mismatch. It reports whether the state was not suspect before; later
// mismatches may only be consequences of the first. Only the first can therefore show that the
// release is incompatible. Each method keeps its earliest mismatch, and the strictest requirements
// for resolving it.
func (q *Quarantine) Add(v Verdict) (first bool) {
	first = q.Evidence().State == nil
	if first && v.Incompatible {
		q.release = cmp.Or(q.release, v.Mismatch)
	}
	if q.pending == nil {
		q.pending = map[string]Verdict{}
	}
	for _, method := range append([]string{v.Mismatch.Method}, v.Mismatch.OtherMethods...) {
		old := q.pending[method]
		q.pending[method] = Verdict{Mismatch: cmp.Or(old.Mismatch, v.Mismatch), UpTo: max(old.UpTo, v.UpTo),
			Replace: old.Replace || v.Replace}
	}
	return first
}

// Compared records whether this backup's state was equal to the primary's at entry k. A backup
// compares them after a mismatch, because a handler may have differed only in its reply. q.pending
// holds the unresolved mismatches of each method, which lie between Mismatch.First and UpTo.
func (q *Quarantine) Compared(k orderstate.OrderNum, equal bool) {
	if q.harmless == nil {
		q.harmless = map[string]bool{}
	}
	for method, p := range q.pending {
		// The comparison says nothing about a later mismatch, and cannot resolve one that needs a
		// new state.
		if p.Mismatch.First > k || p.Replace {
			continue
		}

		// A method is harmless if its mismatches have always left the state equal. Its later ones
		// then cause no quarantine. One unequal result ends that permanently.
		if _, known := q.harmless[method]; !known || !equal {
			q.harmless[method] = equal
		}

		// A state that differs must be replaced. An equal one resolves the mismatch, unless the
		// method may have mismatched again after k.
		p.Replace = !equal
		q.pending[method] = p
		if equal && p.UpTo <= k {
			delete(q.pending, method)
		}
	}
}

// Replaced records that the state was replaced by the primary's as of entry k. That resolves the
// mismatches up to k, except in a stateless service, whose checkpoint replaces nothing. The state
// no longer results from this replica's own replay, so the doubts about that replay end too.
func (q *Quarantine) Replaced(k orderstate.OrderNum) {
	maps.DeleteFunc(q.pending, func(_ string, p Verdict) bool { return p.UpTo <= k && !q.Stateless })
	q.ForgetReplay()
}

// NameRows adds the rows that a replacement of the state has changed to the evidence against this
// build.
func (q *Quarantine) NameRows(rows string) {
	if q.release != nil {
		q.release = q.release.WithRows(rows)
	}
}

// AcceptRelease records that the primary runs this replica's build.
func (q *Quarantine) AcceptRelease() { q.release = nil }

// Clear discards the mismatches, because this replica's state and build have become authoritative
// for the group.
func (q *Quarantine) Clear() {
	q.pending = nil
	q.release = nil
	q.ForgetReplay() // nothing is left for a primary to confirm about the replay
}

// Load adds the result of Evidence.Persistent from a journal whose checkpoint ends at the given
// entry. It drops what a different build recorded, unless the checkpoint includes the mismatched
// entry and may therefore hold a wrong state. state is the mismatch that made the state suspect,
// and release the one that made the build incompatible. Either may be nil.
func (q *Quarantine) Load(state, release *Mismatch, sameBuild bool, checkpoint orderstate.OrderNum) {
	// The same build would repeat the mismatch in its replay. Another build may have fixed the
	// fault, but its replay cannot correct what is already in the checkpoint.
	if state != nil {
		isInCheckpoint := checkpoint >= state.First && !q.Stateless
		if sameBuild || isInCheckpoint {
			q.Add(Verdict{Mismatch: state, Replace: true})
		}
	}

	if sameBuild {
		q.release = cmp.Or(q.release, release)
	}
}

// Evidence is a view of a Quarantine.
type Evidence struct {
	State   *Mismatch // the first mismatch that makes the state suspect, or nil
	Release *Mismatch // the mismatch that makes this build incompatible, or nil
	Pending bool      // the state must be compared with the primary's, or replaced
	Replace bool      // comparing the state is not enough
	// AwaitsConsent means that the log must not be replayed; see Quarantine.RequireConsent.
	AwaitsConsent bool

	replay              unconfirmedReplay
	stateless, promoted bool
	anyHarmless         bool // a method is known to mismatch without affecting the state
}

// Evidence summarizes the unresolved mismatches, which q.pending holds by method. The result shows
// whether the replica is quarantined, and whether its state must be compared with the primary's
// (Pending) or replaced.
func (q *Quarantine) Evidence() Evidence {
	// A stateless service has no state to compare or replace, so nothing is pending for it.
	e := Evidence{Release: q.release, Pending: len(q.pending) > 0 && !q.Stateless, stateless: q.Stateless,
		promoted: q.Promotions > 0, replay: q.replay}
	for method, p := range q.pending {
		e.Replace = e.Replace || p.Replace

		// consentKey is no real method. It marks a journal of another service version, which must
		// not be replayed without an operator's consent.
		e.AwaitsConsent = e.AwaitsConsent || method == consentKey

		// Report the earliest mismatch that may have changed the state. Later ones may only be its
		// consequences. A method is harmless if its mismatches have so far left the state equal.
		mayAffectState := p.Replace || !q.harmless[method]
		if !mayAffectState {
			continue
		}
		if e.State == nil || p.Mismatch.First < e.State.First {
			e.State = p.Mismatch
		}
	}

	for _, harmless := range q.harmless {
		e.anyHarmless = e.anyHarmless || harmless
	}
	return e
}

// IsQuarantined reports whether the replica is barred from becoming primary.
func (e Evidence) IsQuarantined() bool {
	hasMismatch := e.State != nil || e.Release != nil
	return hasMismatch && !e.promoted
}

// IsStateless returns Quarantine.Stateless.
func (e Evidence) IsStateless() bool { return e.stateless }

// Persistent returns the mismatches that a journal must keep. It omits one that a replay found,
// because a restart verifies that entry again, perhaps with other settings.
func (e Evidence) Persistent() (state, release *Mismatch) {
	if e.State != nil && e.State.Replayed {
		return nil, e.Release
	}
	return e.State, e.Release
}

// Reason describes why the replica is quarantined, or returns "" if it is not.
//
// It names the remedy too. An incompatible release comes first, because a new state would not end
// that quarantine.
func (e Evidence) Reason() string {
	switch {
	case e.Release != nil:
		return fmt.Sprintf("this release behaves differently from the primary's (%v); restart the replica with the "+
			"primary's release, or accept the difference with understudyctl promote", e.Release)
	case e.State != nil && e.State.Method == consentKey:
		// Nothing has differed yet, but the journal's log is from another version of the service.
		return e.State.Detail + "; start a replica with the former version, or accept the replay with " +
			"understudyctl promote"
	case e.State != nil && e.stateless:
		return fmt.Sprintf("the service is declared Stateless, but seems to have state (%v); do not stop the primary, "+
			"which may have the only copy; use replica.LogReplay, State or Tables", e.State)
	case e.State != nil:
		return fmt.Sprintf("its state may differ from the group's (%v); start a replica that has the correct state "+
			"and release, or if none is left, accept this state with understudyctl promote", e.State)
	}
	return ""
}
