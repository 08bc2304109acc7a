package member

import (
	"cmp"
	"time"
)

// storeContact tracks whether this replica and its primary can read the store.
//
// A primary that has lost both the store and a member is stranded: it can neither renew its lease
// nor evict the member, but it still sends heartbeats. A backup that can read the store replaces
// it. The wait for that starts with the backup's first successful read, so that the end of a
// general outage causes no failover.
type storeContact struct {
	lastRead time.Duration // start of the last successful read; 0 if none
	failedAt time.Duration // start of the first read that has failed since then; 0 if none
	err      error         // why reads have been failing for some time; nil otherwise

	primaryCutOff   bool          // the primary reports that its reads are failing
	primaryStranded bool          // it also reports that its lease has expired
	strandedAt      time.Duration // the first of the consecutive successful reads since then, or 0
}

func (c *storeContact) age(now time.Duration) time.Duration { return now - cmp.Or(c.lastRead, now) }

func (c *storeContact) observePrimary(cutOff, leaseExpired bool) {
	if c.primaryCutOff, c.primaryStranded = cutOff, cutOff && leaseExpired; !c.primaryStranded {
		c.strandedAt = 0
	}
}

// RecordStoreRead records the result of a read of the store that began at start.
func (m *Member) RecordStoreRead(start time.Duration, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	c, now := &m.contact, m.Clock()
	if pr := m.primary(); pr != nil && err == nil {
		pr.recordRead(now)
	}
	if start < c.lastRead { // a later read has succeeded
		return
	}
	if err != nil {
		c.strandedAt, c.failedAt = 0, min(cmp.Or(c.failedAt, start), start)
		if now-c.failedAt < m.Timeouts().Confirmation()-m.Timeouts().StorePoll() { // tolerate a brief failure
			return
		}
		if c.err == nil && m.storeErr == nil {
			m.Log.Warn("cannot read etcd; do not restart replicas until it is back", "err", err)
		}
		c.err = err
		return
	}
	if c.err != nil {
		m.Log.Info("etcd is readable again", "outage", now-c.lastRead)
	}
	c.lastRead, c.failedAt, c.err = start, 0, nil
	if c.primaryStranded && c.strandedAt == 0 {
		c.strandedAt = now
	}
}

// StoreCheckDue reports whether a backup should read the store. It does so rarely, unless it or the
// primary has a problem. The primary has its own reads.
func (m *Member) StoreCheckDue() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	c := &m.contact
	return m.primary() == nil && (c.err != nil || c.primaryCutOff || m.Clock()-c.lastRead >= storeCheckInterval)
}

// ShouldReplacePrimary reports whether the primary counts as failed although it responds.
func (m *Member) ShouldReplacePrimary() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.shouldReplacePrimary()
}

func (m *Member) shouldReplacePrimary() bool {
	return m.contact.strandedAt != 0 && m.contact.lastRead-m.contact.strandedAt >= m.Timeouts().Stranded()
}

// degradedReason returns why the group may be unable to change its members, or "".
func (m *Member) degradedReason() string {
	switch {
	case m.storeErr != nil:
		return m.storeErr.Error()
	case m.contact.err != nil:
		return "it cannot read etcd: " + m.contact.err.Error()
	case m.contact.primaryCutOff:
		return "the primary cannot read etcd"
	}
	return ""
}

// isServing reports whether this replica is, or follows, a primary that may reply.
func (m *Member) isServing() bool {
	if pr := m.primary(); pr != nil {
		return m.Clock() < pr.leaseExpiry
	}
	return m.upstream.isConnected(m.Clock()) && !m.contact.primaryStranded
}
