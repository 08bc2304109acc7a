package lease

import (
	"cmp"
	"time"

	"github.com/understudy-rpc/understudy/internal/timeouts"
)

// backupReadInterval is the time between a backup's reads of a healthy store.
const backupReadInterval = 5 * time.Second

// Contact tracks whether a replica and its primary can read the store. The zero value has seen no
// read.
//
// A primary that has lost both the store and a member is stranded: it can neither renew its lease
// nor evict the member, but it still sends heartbeats. A backup that can read the store replaces
// it. The wait for that starts with the backup's first successful read, so that the end of a
// general outage causes no failover.
type Contact struct {
	lastRead time.Duration // start of the last successful read; 0 if none
	failedAt time.Duration // start of the first read that has failed since then; 0 if none
	err      error

	primaryCutOff   bool
	primaryStranded bool
	// These are the run times of the first and the last of the consecutive successful reads since
	// the primary has been stranded, or 0.
	strandedFrom, strandedTo time.Duration
}

// A Read is one attempt to read the store.
type Read struct {
	Start, End time.Duration
	RunTime    time.Duration // End on a clock that stops while the process is paused
	Err        error
}

// RecordRead records the result of a read. Reads may overlap. It also measures for how long this
// replica's reads have succeeded while the primary was stranded. A failure restarts that
// measurement.
func (c *Contact) RecordRead(r Read, t timeouts.Set) {
	switch {
	case r.Start < c.lastRead: // a later read has succeeded
	case r.Err != nil:
		c.strandedFrom = 0
		c.failedAt = min(cmp.Or(c.failedAt, r.Start), r.Start)
		if r.End-c.failedAt >= t.Confirmation()-t.StorePoll() { // tolerate a brief failure
			c.err = r.Err
		}
	default:
		c.lastRead = r.Start
		c.failedAt = 0
		c.err = nil

		// Measure from the end of the first read to the start of the last, so that one slow read
		// does not count as a long time with a working store.
		if c.primaryStranded {
			c.strandedFrom = cmp.Or(c.strandedFrom, r.RunTime)
			c.strandedTo = r.RunTime - (r.End - r.Start)
		}
	}
}

// Err returns why reads have been failing for some time, or nil.
func (c *Contact) Err() error { return c.err }

// ReadsFail reports whether the latest read has failed.
func (c *Contact) ReadsFail() bool { return c.failedAt != 0 }

// Age returns the time since the start of the last successful read, or 0 if there was none.
func (c *Contact) Age(now time.Duration) time.Duration { return now - cmp.Or(c.lastRead, now) }

// IsReadDue reports whether a backup should read the store. It does so rarely, unless it or the
// primary has a problem.
func (c *Contact) IsReadDue(now time.Duration) bool {
	return c.err != nil || c.primaryCutOff || now-c.lastRead >= backupReadInterval
}

// ObservePrimary records what the primary reports: whether its reads are failing, and whether its
// lease has expired. Pass false for both when the primary changes. A primary with both problems is
// stranded. If it recovers, the wait to replace it starts again.
func (c *Contact) ObservePrimary(cutOff, leaseExpired bool) {
	c.primaryCutOff = cutOff
	c.primaryStranded = cutOff && leaseExpired
	if !c.primaryStranded {
		c.strandedFrom = 0
	}
}

// IsPrimaryCutOff reports whether the primary's reads of the store are failing.
func (c *Contact) IsPrimaryCutOff() bool { return c.primaryCutOff }

// IsPrimaryStranded reports whether the primary has neither the store nor a lease.
func (c *Contact) IsPrimaryStranded() bool { return c.primaryStranded }

// ShouldReplacePrimary reports whether the primary counts as failed although it responds. The wait
// is shorter if clients report that it does not answer them, which a store's outage cannot explain.
// It measures for how long this replica could read the store while the primary had neither the
// store nor a lease.
func (c *Contact) ShouldReplacePrimary(t timeouts.Set, clientsBlocked bool) bool {
	wait := t.Stranded()
	if clientsBlocked {
		wait = t.Failure()
	}
	return c.strandedFrom != 0 && c.strandedTo-c.strandedFrom >= wait
}
