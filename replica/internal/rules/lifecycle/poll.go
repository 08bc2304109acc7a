package lifecycle

import (
	"fmt"
	"slices"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// A Response is the result of polling the address of one registration.
type Response struct {
	Asked record.Replica
	Err   error // why no replica of this group's name responded; the other fields are then zero

	From             record.Member // the address may now belong to another incarnation or replica
	Epoch            uint64        // the highest that it has acknowledged; 0 if it has no state
	PrimaryConnected bool          // it is, or is connected to, the primary of the epoch in the request
	TakingOver       bool          // it is in a takeover, needs a second journal for one, or has stopped
	Standing         membership.Standing
	FinalEntry       uint64 // for a backup that is leaving: the primary's last entry, if it orders no more

	// The remaining fields are set only if the replica knows the group with the requested ID.
	KnowsGroup    bool
	StoreRevision int64 // the newest that it has seen
	Generation    int64 // the earliest generation of the store that it accepted before the request
}

// IsAlive reports whether the registered incarnation itself has responded.
func (r Response) IsAlive() bool { return r.Err == nil && r.From == r.Asked.Member }

// HasStopped reports whether the registered incarnation has provably stopped, because a later one
// with the same name has responded at its address.
func (r Response) HasStopped() bool {
	return r.Err == nil && r.From.Name == r.Asked.Name && r.From != r.Asked.Member
}

// Inconclusive returns why the response shows neither of these, or nil.
func (r Response) Inconclusive() error {
	if r.Err == nil && r.From.Name != r.Asked.Name {
		return fmt.Errorf("replica: probe %s: unexpected response from replica %s", r.Asked.PeerAddr, r.From.Name)
	}
	return r.Err
}

// A Poll has one Response for each registration that was asked.
type Poll []Response

// Of returns the response for the registration of m, and whether that was asked.
func (p Poll) Of(m record.Member) (Response, bool) {
	i := slices.IndexFunc(p, func(r Response) bool { return r.Asked.Member == m })
	if i < 0 {
		return Response{}, false
	}
	return p[i], true
}

// Confirms reports whether the poll proves that m holds no unknown later epoch. Either m itself has
// responded, or a new process has its address and there is no journal in which such an epoch could
// have survived.
func (p Poll) Confirms(m record.Member) bool {
	return slices.ContainsFunc(p, func(r Response) bool {
		// Silence proves nothing: m may be serving a later epoch behind a partition.
		if !r.KnowsGroup {
			return false
		}

		hasLostState := r.Asked.Member == m && r.HasStopped() && r.Asked.Durability == ""
		return r.From == m || hasLostState
	})
}

// CountSilent returns how many of the polled incarnations have not reported their store version.
// That version is the newest state of the store that a replica has seen. Only a replica that knows
// the group reports one.
func (p Poll) CountSilent() (n int) {
	for _, r := range p {
		if !r.IsAlive() || !r.KnowsGroup {
			n++
		}
	}
	return n
}

// CheckNoSurvivor returns an error if a polled replica may hold state, for example of a group that
// the store has lost. It would discard that state to join a restored group. A replica without state
// reports the epoch 0.
func (p Poll) CheckNoSurvivor() error {
	for _, r := range p {
		switch {
		case r.Err != nil:
			return fmt.Errorf("replica: restore snapshot: %s is registered but does not respond: %w", r.Asked.Name,
				r.Err)
		case r.Epoch != 0:
			return fmt.Errorf("replica: restore snapshot: %s still has state; "+
				"stop it to discard that state, or see understudyctl reattach", r.Asked.Name)
		}
	}
	return nil
}

// Replacement returns the name of a polled replica that responds and could serve, or "".
func (p Poll) Replacement() string {
	for _, r := range p {
		if r.IsAlive() && r.Standing.HasGoodCopy() && !r.Standing.Has(membership.JournalFailed) {
			return r.Asked.Name
		}
	}
	return ""
}

// CanServe reports whether one of the polled replicas, which must be eligible for election, can
// serve the group without an operator. A replica whose journal has failed exits only then, because
// its memory may hold the last copy of the state.
func (p Poll) CanServe(view record.State) bool {
	return slices.ContainsFunc(p, func(r Response) bool {
		// With quorum commit (MembersMayLag), any one backup may lack acknowledged writes. It can
		// take over only if a second replica with an intact log responds too.
		isSecondLog := func(other Response) bool {
			return other.IsAlive() && other.From != r.From && !other.Standing.Has(membership.LogIncomplete)
		}
		needsSecondLog := view.MembersMayLag() && r.From != view.Primary
		if needsSecondLog && !slices.ContainsFunc(p, isSecondLog) {
			return false
		}

		// An unfinished takeover does not count: it may still need the caller's log.
		return r.IsAlive() && r.Standing.HasGoodCopy() && r.Standing.MayLead() && !r.TakingOver
	})
}
