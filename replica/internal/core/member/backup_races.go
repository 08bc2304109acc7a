package member

import (
	"context"
	"time"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// races is a backup's state for the slow primary rule. It belongs to one replication stream, so a
// verdict never outlives the primary that it is about.
type races struct {
	membership.Races
	isRequested bool          // by the primary's latest heartbeat
	requested   chan struct{} // capacity 1; signalled when isRequested is set
}

// receiveRaceRequest starts or stops the races, as a heartbeat of the primary requests.
func (u *Upstream) receiveRaceRequest(resp *pb.ReplicateResponse) {
	u.races.isRequested = resp.GetNeedsRaces()
	if u.races.isRequested {
		signal(u.races.requested)
		return
	}

	u.races.Races = membership.Races{}

	// A primary that stops with only one backup sends no ping, so the reason for an earlier, failed
	// handover would enter the history.
	u.m.slowPrimaryEpoch = 0
}

// AwaitRaceRequest waits until the primary requests races. It returns false if ctx ends first.
func (u *Upstream) AwaitRaceRequest(ctx context.Context) bool {
	for !u.isRaceRequested() {
		select {
		case <-u.races.requested:
		case <-ctx.Done():
			return false
		}
	}
	return true
}

func (u *Upstream) isRaceRequested() bool {
	u.m.mu.Lock()
	defer u.m.mu.Unlock()
	return u.races.isRequested
}

// Rivals returns the other in-sync backups, or nil if this replica is not one itself.
func (u *Upstream) Rivals() (rivals []election.Replica) {
	m := u.m
	m.mu.Lock()
	defer m.mu.Unlock()

	if !m.view.IsInSync(m.Self) {
		return nil
	}
	for _, other := range m.view.InSync {
		isBackup := other != m.Self && other != u.Primary.Member
		if r, hasAddress := m.view.Locate(other); isBackup && hasAddress {
			rivals = append(rivals, r)
		}
	}
	return rivals
}

// RecordRace records how long the primary and the rivals took to answer. The next message to the
// primary carries the verdict.
func (u *Upstream) RecordRace(primary time.Duration, rivals []time.Duration) {
	u.m.mu.Lock()
	defer u.m.mu.Unlock()
	if u.races.isRequested {
		u.races.Add(primary, rivals)
	}
}

// recordHandoverReason records why the primary looks for a successor, if req is such a ping. The
// primary cannot use its heartbeats for that, because the handover may overtake them.
func (m *State) recordHandoverReason(req *pb.PreVoteRequest) {
	isFromPrimary := req.GetIncarnation() == m.knownPrimary.Incarnation
	if req.GetSuccessor() == 0 || !isFromPrimary {
		return
	}

	m.slowPrimaryEpoch = 0
	if req.GetPrimaryIsSlow() {
		m.slowPrimaryEpoch = m.role.epoch()
	}
}

// HasSlowPrimary reports whether the primary of this backup's epoch has begun a handover because it
// is slow.
func (m *State) HasSlowPrimary() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.slowPrimaryEpoch != 0 && m.slowPrimaryEpoch == m.role.epoch()
}
