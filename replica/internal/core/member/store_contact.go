package member

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lease"
)

// RecordStoreRead records the result of a read of the store that began at start. From these results
// m.contact decides whether the store has an outage, during which its Err is not nil.
func (m *State) RecordStoreRead(start time.Duration, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()

	before := m.contact
	now := m.Clock()
	if pr := m.primary(); pr != nil && err == nil {
		pr.lease.RecordRead(now)
	}
	m.contact.RecordRead(lease.Read{Start: start, End: now, RunTime: m.runTimeAt(now), Err: err}, m.Timeouts())

	// Log only the start and the end of an outage. If storeErr is set, the store responds but with
	// stale data, which ObserveView has already logged.
	switch {
	case before.Err() == nil && m.contact.Err() != nil && m.storeErr == nil:
		m.Log.During(logs.Outage).Warn("cannot read etcd; do not restart replicas until it is back", "err", err)
	case before.Err() != nil && m.contact.Err() == nil:
		m.Log.Info("etcd is readable again", "outage", before.Age(now))
	}
}

// StoreCheckDue reports whether a backup should read the store. The primary has its own reads.
func (m *State) StoreCheckDue() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.primary() == nil && m.contact.IsReadDue(m.Clock())
}

// RecordStoreRefusal records why the store refuses writes, or nil if it accepts them.
func (m *State) RecordStoreRefusal(err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.refusal == nil && err != nil:
		m.Log.During(logs.Outage).Warn("the store refuses writes; do not restart replicas until it accepts them",
			"err", err)
	case m.refusal != nil && err == nil:
		m.Log.Info("the store accepts writes again")
	}
	m.refusal = err
}

// ShouldReplacePrimary reports whether the primary counts as failed although it responds.
func (m *State) ShouldReplacePrimary() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.shouldReplacePrimary()
}

func (m *State) shouldReplacePrimary() bool {
	return m.contact.IsPrimaryStranded() &&
		m.contact.ShouldReplacePrimary(m.Timeouts(), m.clients.countBlocked(m.knownPrimary.Incarnation) > 0)
}

// storeOutageReason returns why the group may be unable to change its members, or "".
func (m *State) storeOutageReason() string {
	// storeErr is set while the store answers, but with stale data.
	switch {
	case m.storeErr != nil:
		return m.storeErr.Error()
	case m.contact.Err() != nil:
		return "it cannot read etcd: " + m.contact.Err().Error()
	case m.contact.IsPrimaryCutOff():
		return "the primary cannot read etcd"
	case m.refusal != nil:
		return "no failover is possible, because the store refuses writes: " + m.refusal.Error()
	}
	return ""
}

// isServing reports whether this replica is, or follows, a primary that may reply.
func (m *State) isServing() bool {
	if pr := m.primary(); pr != nil {
		return pr.lease.IsValid(m.Clock())
	}
	return m.upstream.isConnected() && !m.contact.IsPrimaryStranded()
}
