package member

import (
	"maps"
	"math"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// The group's state quota is the lowest of its expected replicas. Those that are down count too, so
// that the state still fits when they return. The timeline takes their quotas to the next primary.

// SetStateQuota changes this replica's own state quota, in bytes.
func (m *Member) SetStateQuota(bytes int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.ownQuota != bytes {
		m.ownQuota = bytes
		m.updateStateQuota()
	}
}

// updateStateQuota must follow each change of a replica's quota or of the expected replicas.
func (m *Member) updateStateQuota() {
	if pr := m.primary(); pr != nil {
		pr.recordStateQuotas()
	}
	lowest := uint64(math.MaxInt)
	if m.ownQuota > 0 {
		lowest = uint64(m.ownQuota)
	}
	for name, quota := range m.Timeline.Load().GetStateQuotas() {
		if name != m.Self.Name && quota > 0 {
			lowest = min(lowest, quota)
		}
	}
	m.Executor.SetStateQuota(int(lowest))
}

// recordStateQuotas stores the latest known quota of each expected replica in the timeline.
func (pr *Primary) recordStateQuotas() {
	m, old := pr.m, pr.m.Timeline.Load()
	quotas := map[string]uint64{}
	for _, name := range old.GetExpected() {
		quotas[name] = old.GetStateQuotas()[name]
	}
	update := func(name string, quota uint64) {
		if _, isExpected := quotas[name]; isExpected {
			quotas[name] = quota
		}
	}
	for _, bs := range pr.Backups.streams {
		update(bs.Member.Name, bs.stateQuota)
	}
	if update(m.Self.Name, uint64(m.ownQuota)); !maps.Equal(quotas, old.GetStateQuotas()) {
		m.Timeline.current.Store(
			&pb.Timeline{Events: old.GetEvents(), Expected: old.GetExpected(), StateQuotas: quotas})
	}
}

// takeStateQuota returns this replica's quota if the primary has yet to learn it, and otherwise 0.
func (u *Upstream) takeStateQuota() uint64 {
	if u.sentQuota == u.m.ownQuota {
		return 0
	}
	u.sentQuota = u.m.ownQuota
	return uint64(u.sentQuota)
}
