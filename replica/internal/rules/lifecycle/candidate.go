package lifecycle

import (
	"fmt"
	"slices"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// Candidate holds the inputs of one attempt of a backup to replace the primary that it has lost.
// The attempt gathers evidence from the cheapest source to the slowest, and ends as soon as any
// shows that it is not needed.
type Candidate struct {
	Self  record.Replica
	Epoch uint64 // whose primary the backup has lost

	// Acknowledged and AcknowledgedEpoch name the newest primary that has prepared the backup.
	Acknowledged      record.Member
	AcknowledgedEpoch uint64

	Standing membership.Standing
	Ahead    string // the name of a peer that has stable entries which this replica lacks, or ""

	// PreVote holds the record, and the responses of peers and clients.
	PreVote

	// These fields record the actions that the attempt has performed.
	AcknowledgedPing, RecordedPing            Ping
	Read, Replayed, Yielded, Polled, Listened bool
}

// Ping is the result of asking a primary whether it still acts as one.
type Ping uint8

// The results of a ping.
const (
	NotPinged Ping = iota
	PingFailed
	PingAnswered
)

// A CandidateAction is what a candidate does next.
type CandidateAction uint8

// These actions gather an input. The caller then asks again.
const (
	// PingAcknowledged sets AcknowledgedPing, from the acknowledged primary.
	PingAcknowledged CandidateAction = iota
	// ReadRecord sets View, with a linearizable read.
	ReadRecord
	// PingRecorded sets RecordedPing, from the primary of View.
	PingRecorded
	// ReplayLog executes the entries of another release. An election removes other replicas from
	// the in-sync set, and those may run the only code that can replay the log.
	ReplayLog
	// Yield gives a faster backup one failure timeout to be elected.
	Yield
	// PollPeers sets Peers, from the registrations that Voters returns.
	PollPeers
	// AwaitClients waits briefly for Verdict to change.
	AwaitClients
)

// These actions end the attempt.
const (
	// Reconnect means that the primary is alive, or that a new one has prepared the backup.
	Reconnect CandidateAction = iota + AwaitClients + 1
	// Follow means that another replica was elected, and will prepare the backup.
	Follow
	// Rejoin means that the backup was evicted.
	Rejoin
	// Pause means to wait briefly before the next attempt.
	Pause
	// AwaitPromotion is like Pause for a quarantined backup, which only an operator can promote.
	AwaitPromotion
	// Abstain means that the pre-vote has failed.
	Abstain
	// Elect means to ask the store for the primary role.
	Elect
	// TakeOver means that the record names this backup, after a handover or an election whose
	// response was lost.
	TakeOver
)

// Next returns the next action of a backup that has lost the primary of c.Epoch. The caller
// performs it, records the result in c (such as a ping's outcome, or Read), and asks again. For
// Pause it also returns the reason, unless that is routine.
//
// The cases look for a reason why no election is needed. If there is none, stand decides. They
// compare two primaries: the acknowledged one is the latest that has announced its epoch to this
// backup, and the recorded one is that of the store's record, c.View.
func (c Candidate) Next() (_ CandidateAction, reason string) {
	view := c.View

	// Until c.Read is set, the view is cached. If it is from the lost epoch or before, it can name
	// this replica as a former primary.
	isCurrent := c.Read || view.Epoch > c.Epoch

	switch {
	case view.Primary == c.Self.Member && isCurrent:
		// This backup has received a handover, or has won an election whose response was lost.
		return TakeOver, ""
	case c.AcknowledgedPing == NotPinged:
		return PingAcknowledged, ""
	case c.AcknowledgedPing == PingAnswered: // only the connection failed
		return Reconnect, ""
	case !c.Read:
		return ReadRecord, ""
	case !view.Eligible(c.Self):
		// The primary has evicted this replica, and may have acknowledged writes without it.
		return Rejoin, ""
	case c.AcknowledgedEpoch > c.Epoch:
		// A successor has announced its epoch to this backup since the attempt began.
		return Reconnect, ""
	case view.Epoch < c.AcknowledgedEpoch: // the store was replaced or rolled back
		return Pause, fmt.Sprintf("the store has epoch %d, older than acknowledged epoch %d", view.Epoch,
			c.AcknowledgedEpoch)
	case view.Primary != c.Acknowledged, c.RecordedPing == PingAnswered:
		// The record shows an election whose winner has yet to contact this backup. Wait for it.
		return Follow, ""
	case view.Epoch > c.AcknowledgedEpoch && c.RecordedPing == NotPinged:
		// The same primary has a newer epoch, but may have failed before it could announce that.
		return PingRecorded, ""
	}
	return c.stand()
}

// stand decides whether a backup runs for election, once the record has confirmed that its lost
// primary has no successor. The caller performs each preparatory action, sets its flag (Replayed,
// Yielded, Polled or Listened), and asks again.
func (c Candidate) stand() (_ CandidateAction, reason string) {
	ahead, registered := c.View.Replica(c.Ahead)
	switch {
	case !c.Replayed:
		// First execute the entries that another release has accepted, to find any mismatch. An
		// election may evict the only replica whose release executes them correctly.
		return ReplayLog, ""
	case c.Standing.Has(membership.Quarantined):
		// Its output has differed from the primary's, so its state may contradict earlier replies.
		return AwaitPromotion, ""
	case registered && c.View.Eligible(ahead):
		// An earlier takeover found that the peer named c.Ahead has stable entries which this log
		// lacks. Leave the election to that peer.
		return Pause, ""
	case c.Standing.IsSlowToServe() && !c.Yielded && slices.ContainsFunc(c.View.Replicas, c.isActiveBackup):
		// This replica would have to execute its backlog first, so another one can serve sooner.
		return Yield, ""
	case !c.Polled:
		return PollPeers, ""
	}

	// An isolated backup must not depose a working primary, so peers or clients must confirm the
	// failure. Pending means that too few have, and Vetoed that a peer reaches the primary or is a
	// safer candidate. Clients get one chance per attempt to respond.
	switch verdict := c.Verdict(); {
	case verdict == Pending && !c.Listened:
		return AwaitClients, ""
	case verdict == Pending, verdict == Vetoed:
		return Abstain, ""
	case !c.Standing.MayLead():
		return Pause, "this replica is " + c.Standing.Obstacles().String()
	}
	return Elect, ""
}

// isActiveBackup reports whether r is another in-sync backup that is not passive.
func (c Candidate) isActiveBackup(r record.Replica) bool {
	return c.View.IsInSync(r.Member) && !r.Passive && r.Member != c.View.Primary && r.Member != c.Self.Member
}

// Voters returns the replicas that a backup asks, before it runs for election, whether they have
// lost the primary too. These are the other in-sync backups or the processes that have recovered
// their journals, and a process that has taken the primary's name.
func (c Candidate) Voters() (voters []record.Replica) {
	for _, m := range c.View.InSync {
		// A member whose registration has expired may still run at its last known address.
		r, registered := c.View.Replica(m.Name)
		if !registered {
			r, _ = c.View.Locate(m)
		}

		// Skip a member without an address, this backup, and the primary, which it has just pinged.
		if r.IsZero() || m.Name == c.Self.Name || r.Member == c.View.Primary {
			continue
		}

		// r.Is(m) means that r is m or has recovered m's journal. A process that only shares a
		// backup's name lacks its state. One with the primary's name shows that the primary has
		// restarted.
		hasPrimaryName := m == c.View.Primary
		if r.Is(m) || hasPrimaryName {
			voters = append(voters, r)
		}
	}
	return voters
}
