package member

import (
	"errors"
	"fmt"
	"slices"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lifecycle"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// A replica that recovers from an older copy of its journal is in the in-sync set, but has only a
// prefix of the entries that it acknowledged. A takeover therefore compares logs at every level of
// durability. A gap can be filled from a peer's log, but not from its checkpoint.

// BehindError ends the takeover of a replica that is missing entries which it cannot take from a
// peer's log. The zero value means that no such peer is known.
type BehindError struct {
	Peer   string
	Epoch  orderstate.Epoch    // of the takeover
	Stable orderstate.OrderNum // the peer has all entries up to here
	Last   orderstate.OrderNum // the end of this replica's log

	Obstacles membership.Standing // what kept the peer from becoming primary when it answered
}

// describeWait returns the reason why a replica that has yielded is not ready.
func (e BehindError) describeWait() string {
	reason := "its journal lacks entries that " + e.Peer + " has; see that replica"
	if e.Obstacles != 0 {
		reason += ", which cannot take over while it is " + e.Obstacles.String()
	}
	return reason
}

func (e BehindError) Error() string {
	return fmt.Sprintf("replica: the log ends at entry %d, but %s has entries up to %d",
		e.Last, e.Peer, e.Stable)
}

// ErrPeerBehind reports that a peer cannot catch up from this replica's log. The peer must be
// evicted, so that it rejoins by a state transfer.
var ErrPeerBehind = errors.New("replica: the peer's log is missing stable entries")

// Staleness is the evidence that a recovered journal is older than the group's state.
type Staleness struct {
	Copied bool        // the journal's files were copied, perhaps from a backup
	Behind BehindError // the result of an earlier takeover by this process
}

// IsRecovering reports whether the replica has loaded its journal and has not yet caught up with a
// primary.
func (m *State) IsRecovering() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	bk := m.backup()
	return bk != nil && bk.recovering
}

// isBehind reports whether a peer is known to have stable entries that this replica is missing.
// That knowledge expires once the replica has taken part in a later epoch.
func (bk *backup) isBehind() bool {
	if !bk.recovering || bk.history() == nil { // after a takeover the primary owns the history
		return false
	}
	b := bk.staleness.Behind
	last := bk.state.Last()
	return last < b.Stable && orderstate.EpochAt(bk.history().Starts(), last+1) < b.Epoch
}

// isRefuted reports whether a proof shows that the recovered log lacks stable entries.
func (bk *backup) isRefuted() bool {
	return bk.recovering && bk.history() != nil && len(logOf(bk.history()).Missing(bk.m.view)) > 0
}

// logBase returns the order number up to which this replica no longer sends entries to its peers.
// After a restart the stable point is unknown, but the checkpoint contains only stable entries.
func (bk *backup) logBase() orderstate.OrderNum { return max(bk.stable(), bk.history().CompactedTo()) }

// peerLog is the extent of a peer's log.
type peerLog struct {
	epoch orderstate.Epoch // of the last entry
	last  orderstate.OrderNum
}

// compareLogs returns an error if the logs of this replica and a peer cannot be merged without a
// gap. If this replica is the one behind, its incarnation ends. Only the first part of an answer
// has the fields that are compared.
func (t *Takeover) compareLogs(peer election.Member, resp *pb.PrepareResponse) error {
	starts := wire.StartsFromProto(resp.GetStarts())
	if next := resp.GetNextOrderNum(); next != 0 {
		t.logs[peer] = lifecycle.Log{Starts: starts, Last: orderstate.OrderNum(next - 1)}
	}

	// This replica is behind. If it became the primary, the peer's further entries would be lost.
	if base := t.unobtainable(resp); t.peerWait(peer).MustYield(t.state.Last(), base) {
		err := BehindError{Peer: peer.Name, Epoch: t.election.Epoch, Stable: base, Last: t.state.Last(),
			Obstacles: membership.Standing(resp.GetStanding()).Obstacles()}
		t.m.end(err)
		return err
	}

	if resp.GetNextOrderNum() == 0 {
		return nil
	}

	// The peer is behind if it lacks entries that this replica no longer sends.
	last := orderstate.OrderNum(resp.GetNextOrderNum() - 1)
	if base := t.former.logBase(); last < base {
		return fmt.Errorf("%w: %d to %d", ErrPeerBehind, last+1, base)
	}

	// checkCollected later verifies that the takeover has obtained this whole log.
	log := peerLog{orderstate.EpochAt(starts, last), last}
	if !slices.Contains(t.peerLogs, log) {
		t.peerLogs = append(t.peerLogs, log)
	}
	return nil
}

// unobtainable returns the last entry that the takeover cannot take from a peer's log. Either the
// peer has compacted it, or another version logged it and only an operator may allow its replay.
func (t *Takeover) unobtainable(resp *pb.PrepareResponse) orderstate.OrderNum {
	if resp.LogVersion != nil && resp.GetLogVersion() != t.m.version() && resp.GetNextOrderNum() > 0 {
		return orderstate.OrderNum(resp.GetNextOrderNum() - 1)
	}
	return orderstate.OrderNum(resp.GetCompactedTo())
}

// checkCollected returns an error if this replica would start its epoch without needed entries
// that a peer may have. Either the peer failed after its answer, before it sent the requests, or a
// proof arrived after the wait for the peer. The takeover must then start over and wait for it.
func (t *Takeover) checkCollected() error {
	wait := t.peerWait(election.Member{})
	if !wait.DependsOnPeers() {
		return nil
	}
	if wait.NeedsAllJournals() {
		return errors.New("replica: takeover: an in-sync journal is stale, and a silent peer may be intact")
	}

	next := t.state.NextOrderNum()
	for _, log := range t.peerLogs {
		// A peer's further entries are not needed if a later epoch has replaced them.
		superseded := orderstate.EpochAt(t.history().Starts(), next) > log.epoch
		if log.last >= next && !superseded {
			return fmt.Errorf("replica: takeover: cannot fetch entries %d to %d from a peer", next, log.last)
		}
	}
	return nil
}

// LastDurable returns the last entry that the journal has reported as durable.
func (m *State) LastDurable() orderstate.OrderNum {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.Journal.Durable().Last
}
