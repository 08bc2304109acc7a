package lifecycle

import (
	"math"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/timeouts"
	"github.com/understudy-rpc/understudy/orderstate"
)

// PeerWait holds the inputs from which an elected replica decides what to do about an in-sync peer
// whose Prepare has just failed (the recovery peer wait rule).
type PeerWait struct {
	Peer   record.Member
	Behind bool          // the peer has responded, but lacks entries that this replica no longer has
	Waited time.Duration // for this incarnation of the peer

	Epoch         uint64 // of the takeover
	Acknowledged  uint64 // the highest epoch that this replica has acknowledged
	Complete      bool   // the takeover has ended
	Awaited       bool   // the takeover cannot end without a response or a decision about the peer
	Recovering    bool   // this replica has recovered its journal, and has not served since
	LogIncomplete bool   // that journal may lack acknowledged writes
	MayLag        bool   // see [MayLag]
	// Compared is set once a peer has shown a log that is not known to be incomplete, or once every
	// peer has shown its log or was abandoned.
	Compared bool
	// Logs holds this replica's log as of its election, and those that peers have shown. HasUnseen
	// is set while a peer has neither shown its log nor been abandoned.
	Logs      []Log
	HasUnseen bool
	// Stable is the stable point that this replica has learned as a backup. It counts with MayLag.
	Stable orderstate.OrderNum

	View      record.State
	Plan      Plan
	MinInSync int
	Timeouts  timeouts.Set

	// These fields record the actions that were performed since the Prepare.
	AdoptionFailed, Forced bool
}

// MayLag reports whether the primary of elected, the record just after its election, may be the one
// member for which replies did not wait (the quorum commit rule). A handover waits for all members.
//
// Another record would not do. An earlier one can lack the third member, and in a later one a
// successor may have evicted this replica.
func MayLag(elected record.State) bool { return elected.MembersMayLag() && elected.FirstOrderNum == 0 }

// DependsOnPeers reports whether a peer may have acknowledged entries that this replica lacks.
func (w PeerWait) DependsOnPeers() bool { return w.Recovering || w.MayLag }

// MustYield reports whether this replica must leave the takeover to a peer. last is the end of its
// own log, and unobtainable is the last entry that the peer has but cannot supply.
//
// A replica that has every acknowledged write continues, even if a joiner's checkpoint is ahead.
// Abandoning the takeover would discard its state.
func (w PeerWait) MustYield(last, unobtainable orderstate.OrderNum) bool {
	return w.DependsOnPeers() && unobtainable > last
}

// A PeerAction is what an elected replica does about a peer.
type PeerAction uint8

const (
	// RetryPeer means to pause, and to send Prepare again.
	RetryPeer PeerAction = iota
	// AdoptPeer means to replace the peer in the in-sync set with the result of Recovered.
	AdoptPeer
	// Force means to mark the recovery as forced in the record, and then to ask again. Only an
	// operator's consent lets the takeover continue, and a successor must know that.
	Force
	// GiveUpPeer means to continue without the peer. It is evicted, unless the floor retains it.
	GiveUpPeer
	// EvictPeer means to evict the peer whatever the floor, so that it rejoins.
	EvictPeer
	// ForgetPeer means that this replica has served and is no longer the primary.
	ForgetPeer
	// StepDown means that another replica was elected while this one waited.
	StepDown
)

// Forever is the Timeout of a peer that only an operator can abandon.
const Forever = time.Duration(math.MaxInt64)

// Next decides what a newly elected primary does about an in-sync peer whose log it has just failed
// to obtain with Prepare. The caller performs the action. After Force or a failed AdoptPeer, it
// sets Forced or AdoptionFailed and asks again.
//
// w.Awaited means that the takeover cannot end without this peer. Retries can outlast the takeover
// (w.Complete), if that has continued without the peer but has left it in the in-sync set.
func (w PeerWait) Next() PeerAction {
	_, recovered := w.Recovered()
	timeout := w.Timeout()
	deposed := w.View.Epoch > w.Epoch
	consented := w.DependsOnPeers() && w.Plan.abandons(w.Peer.Name) // an operator accepts losing its writes
	hasNewerEpoch := deposed || w.Acknowledged > w.Epoch
	timedOut := w.Waited > timeout

	switch {
	case w.Complete && hasNewerEpoch:
		// Only the successor may change the in-sync set now.
		return ForgetPeer
	case recovered && w.Awaited && !w.AdoptionFailed:
		// The peer has restarted with its journal, which may have the last writes, so its new
		// incarnation replaces the old one in the in-sync set. Once the takeover no longer waits
		// for it, it has to join instead.
		return AdoptPeer
	case deposed && timeout > w.Timeouts.Failure():
		// Another replica was elected, so this takeover cannot succeed. A wait of one failure
		// timeout ends by itself, but a longer one might never end.
		return StepDown
	case timedOut && w.Awaited && consented && !w.Forced:
		// The store must record the loss before the peer is dropped. After a crash in between, the
		// next primary would not know that writes may be missing.
		return Force
	case w.Behind && timedOut:
		// The peer has responded, but lacks entries that this replica no longer has (Behind). It
		// can only catch up by joining again.
		return EvictPeer
	case w.Behind && !w.NeedsSecondJournal() && !w.NeedsAllJournals():
		// Evict such a peer at once, unless the takeover still needs another peer's journal. After
		// an eviction and another crash, the next takeover would see a smaller in-sync set, and
		// would not wait for that journal, which may have the last writes.
		return EvictPeer
	case timedOut:
		return GiveUpPeer // evicts the silent peer, unless the floor retains it
	}
	return RetryPeer
}

// Recovered returns the registered incarnation that has recovered the peer's journal, if any. An
// adoption can commit although it returned an error, so the record may list a later incarnation
// than Peer. Only this replica can have added it in this epoch.
func (w PeerWait) Recovered() (record.Member, bool) {
	r, ok := w.View.Replica(w.Peer.Name)
	if !ok || r.Member == w.Peer {
		return r.Member, false
	}

	wasAdopted := w.View.Epoch == w.Epoch && w.View.Eligible(r)
	return r.Member, r.Is(w.Peer) || wasAdopted
}

// NeedsSecondJournal reports whether this replica or its disk may have been the slowest one, for
// which replies did not wait (the quorum commit and disk quorum rules). Any other in-sync replica
// then has the missing entries. In an in-sync set of two, replies wait for both.
func (w PeerWait) NeedsSecondJournal() bool {
	diskMayLag := w.Recovering && needsSecondJournal(w.View)
	wasSkipped := diskMayLag || w.MayLag
	return wasSkipped && !w.Compared && !w.Complete
}

// NeedsAllJournals reports whether an in-sync journal has lost stable entries, and another has yet
// to be compared (the rollback proof rule). The journals seen so far may then all lack the last
// writes: they may be from the slowest disk, or from other volumes that were rolled back. The stale
// peer stays in-sync meanwhile, so that a later takeover finds the same evidence.
func (w PeerWait) NeedsAllJournals() bool {
	isStale := func(l Log) bool {
		// A replica registers a proof only when it starts, so a running one uses its stable point.
		lacksStable := w.MayLag && l.Last < w.Stable
		return lacksStable || len(l.Missing(w.View)) > 0
	}
	return w.DependsOnPeers() && w.HasUnseen && !w.Complete && slices.ContainsFunc(w.Logs, isStale)
}

// NeedsJournals reports whether the takeover waits for a peer's log without a timeout.
func (w PeerWait) NeedsJournals() bool {
	return w.LogIncomplete || w.NeedsSecondJournal() || w.NeedsAllJournals()
}

func needsSecondJournal(view record.State) bool {
	return view.Group.JournalsMayLag() && len(view.InSync) > 2
}

// Timeout returns how long a takeover waits for the log of an in-sync peer that does not respond.
// That is normally one failure timeout. If this replica has itself restarted from its journal
// (w.Recovering), as after a power failure, it gives the peer time to restart too, because the
// peer's journal may be newer.
func (w PeerWait) Timeout() time.Duration {
	r, registered := w.View.Replica(w.Peer.Name)
	switch {
	case !w.DependsOnPeers(), w.Plan.abandons(w.Peer.Name):
		// The peer has no acknowledged write that this replica lacks, or an operator accepts the
		// loss.
		return w.Timeouts.Failure()
	case w.NeedsJournals():
		// The peer may have the only copy of an acknowledged write.
		return Forever
	case registered && !r.Is(w.Peer): // it has restarted without its journal
		return w.Timeouts.Failure()
	case w.Complete, w.MinInSync <= 1:
		// The takeover is over, or this replica may serve alone, so the next two cases do not
		// apply.
	case len(w.View.Replicas) < w.MinInSync:
		// Too few replicas are registered to accept a write, so giving up gains nothing. And if
		// this journal is outdated, the new epoch would discard the peer's later entries.
		return Forever
	case registered && r.Member != w.Peer:
		// The peer has restarted with its journal. The takeover is about to ask that incarnation.
		return Forever
	}

	if !w.Recovering {
		return w.Timeouts.Failure()
	}
	return w.Timeouts.Recovery()
}
