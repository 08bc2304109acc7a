package lifecycle

import (
	"time"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/timeouts"
)

// PreVote holds the evidence with which a candidate distinguishes a failed primary from its own
// isolation. The store elects any in-sync replica that asks, and an isolated one would abandon the
// clients, and with them the acknowledged writes that it has not received. A candidate therefore
// needs witnesses. The pre-vote only delays elections; their safety does not depend on it.
type PreVote struct {
	View    record.State
	Peers   Poll
	Clients Clients

	Recovering    bool // the candidate has recovered its journal, and has not followed a primary since
	LogIncomplete bool // the candidate has recovered a journal that may lack acknowledged writes
	Stable        bool // the group's level is Stable
	MinInSync     int
	Timeouts      timeouts.Set
}

// Clients summarizes what the group's clients have told a candidate.
type Clients struct {
	Total      int  // the clients that a takeover would affect
	OnlyGroups bool // all of them are replicas of calling groups
	Witnesses  int  // those that have confirmed the primary's failure
	Newcomer   bool // a client that has no session yet cannot connect to the primary
	// Waited is how long the candidate has waited for them, over all attempts without a veto.
	Waited time.Duration
}

// A Verdict is the outcome of a pre-vote.
type Verdict uint8

const (
	// Pending means that the candidate has too few witnesses so far.
	Pending Verdict = iota
	// Vetoed means that a peer reaches the primary, or is a safer candidate.
	Vetoed
	// Witnessed means that the candidate has enough witnesses.
	Witnessed
	// Unopposed means that the candidate has too few, but that further waiting cannot help.
	Unopposed
)

// Verdict decides whether a backup that has lost its primary (the candidate) may run for election.
// If the candidate is merely cut off, its election would depose a working primary, and lose the
// last writes of the clients that it cannot reach. It therefore needs witnesses: peers
// (v.Witnesses) and clients (Clients.Witnesses) that respond, and have lost the primary too.
//
// Witnessed and Unopposed permit the election, and Pending means to keep waiting. TimedOut means
// that a live primary has had time to evict the candidate. outnumbersPrimary means that the
// candidate and its witnesses reach MinInSync, while the other members do not. The table in
// docs/internals/failover.md lists the cases.
func (v PreVote) Verdict() Verdict {
	// The primary's name is registered by the primary itself, by a process that has replaced it, or
	// by none.
	holder, nameHeld := v.View.Replica(v.View.Primary.Name)
	registered := nameHeld && holder.Member == v.View.Primary
	restarted := nameHeld && !registered

	c := v.Clients

	// The replicas' view needs a client's confirmation, unless there is no client or the primary
	// has restarted.
	isCorroborated := c.Witnesses > 0 || c.Total == 0 || restarted

	// Replies may skip the slowest disk or, with quorum commit, the slowest backup. If that can
	// have been the candidate, its takeover needs a peer's log.
	diskMayLag := v.Recovering && needsSecondJournal(v.View)
	needsPeer := diskMayLag || v.View.MembersMayLag()

	switch {
	case v.isVetoed(): // a peer reaches the primary, or is a safer candidate
		return Vetoed

	// No peer responds, so the candidate could not finish its takeover. It would only depose a
	// primary that may be working.
	case registered && needsPeer && len(v.Witnesses()) == 0:
		return Pending

	// Even a majority of the replicas can be isolated, so a client must confirm the failure.
	// The winner would otherwise abandon the clients of a live primary, and lose their last writes.
	case v.HasMajority() && isCorroborated:
		return Witnessed

	// The primary may be running and reach its clients, but MinInSync forbids it to acknowledge a
	// write, and these replicas have all that it has acknowledged. They need no client as a
	// witness, so a silent one delays nothing.
	case v.Stable && v.outnumbersPrimary():
		return Witnessed

	// All clients are other replicated groups. Their primaries may have failed too, and each group
	// would then wait for the other as its witness. Such clients lose nothing, because they accept
	// only stable replies, and the primary has too few members left to serve (the calling group
	// rule).
	case c.OnlyGroups && v.outnumbersPrimary():
		return Witnessed

	// Most clients reach the candidate and not the primary, so the candidate is not the isolated
	// one.
	case c.Witnesses > c.Total/2:
		return Witnessed

	// A new client cannot reach the primary, and there is no other whose writes could be lost.
	case c.Newcomer && c.Total == 0:
		return Witnessed

	// At Stable, a takeover cannot lose the acknowledged writes of the other clients.
	case c.Newcomer && v.TimedOut() && v.Stable:
		return Witnessed

	// A live primary normally evicts the candidate during the wait, but not if its writes to the
	// store are slow or MinInSync forbids it. Its registration shows that it is still running.
	case v.TimedOut() && !registered:
		return Unopposed

	// No client can be abandoned, and the floor has not kept a live primary from evicting.
	case v.TimedOut() && c.Total == 0 && v.MinInSync <= 1:
		return Unopposed
	}
	return Pending
}

// TimedOut reports whether the candidate has waited long enough for a live primary to evict it.
func (v PreVote) TimedOut() bool { return v.Clients.Waited >= v.Timeouts.Witness() }

// Witnesses returns the names of the peers that have responded.
func (v PreVote) Witnesses() (names []string) {
	for _, r := range v.Peers {
		if r.IsAlive() {
			names = append(names, r.Asked.Name)
		}
	}
	return names
}

// HasMajority reports whether the candidate and its peers are a majority of the in-sync set.
func (v PreVote) HasMajority() bool { return 2*(1+len(v.Witnesses())) > len(v.View.InSync) }

// outnumbersPrimary reports whether the candidate and its peers reach MinInSync, while the rest of
// the in-sync set does not.
func (v PreVote) outnumbersPrimary() bool {
	side := 1 + len(v.Witnesses())
	return side >= v.MinInSync && len(v.View.InSync)-side < v.MinInSync
}

// isVetoed reports whether a polled peer keeps this backup from running for election. That is so if
// the peer is still connected to the primary, or is a safer candidate.
func (v PreVote) isVetoed() bool {
	for _, r := range v.Peers {
		// Only the in-sync incarnation has a veto, not a process that has restarted under its name.
		if !v.View.IsInSync(r.Asked.Member) {
			continue
		}

		// This backup may have restarted with a journal that lacks acknowledged writes
		// (LogIncomplete). A running peer should then win, because it may have those writes only in
		// a checkpoint, which a takeover cannot fetch. That includes a registered peer that has not
		// responded, whose zero Standing passes both checks.
		_, registered := v.View.Replica(r.Asked.Name)
		safer := v.LogIncomplete && registered && r.Standing.HasGoodCopy() && r.Standing.MayLead()
		if r.PrimaryConnected || safer {
			return true
		}
	}
	return false
}
