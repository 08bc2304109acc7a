package member

import (
	"maps"
	"math"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/quota"
)

// The group's state quota is the lowest of its expected replicas. Those that are down count too, so
// that the state still fits when they return. The timeline takes their quotas to the next primary.

// SetStateQuota changes this replica's own state quota, in bytes.
func (m *State) SetStateQuota(bytes int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.ownQuota != bytes {
		m.ownQuota = bytes
		m.updateStateQuota()
	}
}

// updateStateQuota must follow each change of a replica's quota or of the expected replicas. It
// enforces the lowest quota of any of them, so that the state fits on all. A quota of 0 means none.
func (m *State) updateStateQuota() {
	if pr := m.primary(); pr != nil {
		pr.recordStateQuotas()
	}
	lowest := uint64(math.MaxInt)
	if m.ownQuota > 0 {
		lowest = uint64(m.ownQuota)
	}
	for name, bytes := range m.Timeline.Load().GetStateQuotas() {
		if name != m.Self.Name && bytes > 0 {
			lowest = min(lowest, bytes)
		}
	}
	m.Executor.SetStateQuota(int(lowest))
}

// recordStateQuotas stores the latest known quota of each expected replica in the timeline.
func (pr *Primary) recordStateQuotas() {
	m := pr.m
	old := pr.m.Timeline.Load()
	quotas := map[string]uint64{}
	for _, name := range old.GetExpected() {
		quotas[name] = old.GetStateQuotas()[name]
	}
	update := func(name string, bytes uint64) {
		if _, isExpected := quotas[name]; isExpected {
			quotas[name] = bytes
		}
	}
	// A member's quota overrides that of a joiner with its name, which may be a former incarnation
	// whose hello was delayed.
	for _, isMember := range []bool{false, true} {
		for _, bs := range pr.Backups.streams {
			if bs.peer.IsMember() == isMember {
				update(bs.Member.Name, bs.stateQuota)
			}
		}
	}
	update(m.Self.Name, uint64(m.ownQuota))
	if !maps.Equal(quotas, old.GetStateQuotas()) {
		m.Timeline.current.Store(
			&pb.Timeline{Events: old.GetEvents(), Expected: old.GetExpected(), StateQuotas: quotas})
	}
}

// checkJoinerFits returns an error if the sender of hello is a joiner that cannot hold the state.
// One with this primary's quota can, and the deletions that make room may need a second replica.
func (m *State) checkJoinerFits(hello *pb.ReplicateHello) error {
	limit := int(min(hello.GetStateQuota(), math.MaxInt))
	if !hello.GetJoining() || limit == 0 || limit >= m.ownQuota {
		return nil
	}
	if s := m.Executor.State(); s.Enforced && !quota.MayRestore(s.Bytes, limit) {
		return status.Errorf(codes.FailedPrecondition, "understudy: the state needs %d bytes, but the joiner's "+
			"state quota is %d; give it more memory", s.Bytes, limit)
	}
	return nil
}

// takeStateQuota returns this replica's quota if the primary has yet to learn it, and otherwise 0.
func (u *Upstream) takeStateQuota() uint64 {
	if u.sentQuota == u.m.ownQuota {
		return 0
	}
	u.sentQuota = u.m.ownQuota
	return uint64(u.sentQuota)
}
