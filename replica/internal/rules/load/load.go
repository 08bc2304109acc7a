// Package load decides how calls travel, from the load on the primary (the load modes rule).
//
//	Mode     A call is      Its request reaches backups   At Stable, backups acknowledge to
//	Quiet    its own RPC    from the client               the client
//	Busy     multiplexed    through the primary (relay)   the client
//	Crowded  multiplexed    through the primary (relay)   the primary
//
// Quiet is the patent's path, and has the fewest hops. The other modes batch messages to save CPU.
// All modes give the same guarantees, so the primary may switch at any moment.
package load

import "time"

// Mode is the way in which calls travel. The zero value is Quiet.
type Mode uint8

// The modes, in order of increasing load.
const (
	Quiet   Mode = iota
	Busy         // many calls
	Crowded      // many calls, and each batch has those of several sessions
)

// Crowded begins at this mean number of sessions per batch, and ends below half of it.
// Acknowledging through the primary adds a hop. It replaces one message from each backup to each
// session of a batch, so it saves nothing if the batch has few sessions.
const crowdedSessionsPerBatch = 4

// Load is the load on a primary.
type Load struct {
	Busy             bool // calls arrive faster than the bucket drains, or many wait; see Meter
	SessionsPerBatch int  // the mean over the recent batches that were sent to the backups at Stable
}

// Steady returns the load of calls that arrive at equal intervals for a long time.
func Steady(callsPerSecond, sessionsPerBatch int) Load {
	return Load{Busy: callsPerSecond > drainPerSecond, SessionsPerBatch: sessionsPerBatch}
}

// Next returns the mode that follows m under the load l.
func (m Mode) Next(l Load) Mode {
	switch {
	case !l.Busy:
		return Quiet
	case l.SessionsPerBatch >= crowdedSessionsPerBatch:
		return Crowded
	case m == Crowded && l.SessionsPerBatch >= crowdedSessionsPerBatch/2:
		// With a single threshold, a load near it would change the mode with every sample.
		return Crowded
	}
	return Busy
}

// Multiplexes reports whether the primary lets clients multiplex their calls.
func (m Mode) Multiplexes() bool { return m >= Busy }

// Relays reports whether clients leave it to the primary to send their requests to the backups.
func (m Mode) Relays() bool { return m >= Busy }

// CollectsAcks reports whether backups acknowledge to the primary only, which holds each reply
// until they have.
func (m Mode) CollectsAcks() bool { return m == Crowded }

// Each call adds to a leaky bucket. The primary is busy from when the bucket holds busyCalls until
// it is empty. A rate that is sampled would react only after a short burst has ended.
const (
	drainPerSecond = 200
	drainPerCall   = time.Second / drainPerSecond
	busyCalls      = 32
	maxDrain       = time.Second // the time in which a full bucket drains
)

// A backlog of busyBacklog calls fills the bucket. A primary that lacks CPU time would otherwise
// stay quiet, because it needs the batches of a busy one to reach drainPerSecond.
const busyBacklog = 16

// A sample of the batches ends after sampleInterval or sampleCalls, whichever comes first.
const (
	sampleInterval = 500 * time.Millisecond
	sampleCalls    = 500
)

// Meter measures the load. Times are readings of one monotonic clock. The zero value has seen no
// load.
type Meter struct {
	load    Load
	emptyAt time.Duration // when the bucket will have drained
	sample  sample
}

type sample struct {
	began                    time.Duration
	calls, batches, sessions int
}

// AddCall counts a call or a message of a stream.
func (m *Meter) AddCall(now time.Duration) {
	m.advance(now)
	m.emptyAt = min(max(m.emptyAt, now)+drainPerCall, now+maxDrain)
	if m.emptyAt-now >= busyCalls*drainPerCall {
		m.load.Busy = true
	}
	m.sample.calls++
}

// ObserveBacklog takes the number of writes that wait for their turn or are running.
func (m *Meter) ObserveBacklog(now time.Duration, calls int) {
	if calls >= busyBacklog {
		m.emptyAt = now + maxDrain
		m.load.Busy = true
	}
}

// AddBatch counts a batch that has the requests of the given number of sessions, if there are any.
func (m *Meter) AddBatch(sessions int) {
	if sessions > 0 {
		m.sample.batches++
		m.sample.sessions += sessions
	}
}

// Load returns the load at the time now.
func (m *Meter) Load(now time.Duration) Load {
	m.advance(now)
	return m.load
}

// advance drains the bucket, and ends the sample if it is complete.
func (m *Meter) advance(now time.Duration) {
	if now >= m.emptyAt {
		m.load.Busy = false
	}
	if now-m.sample.began >= sampleInterval || m.sample.calls >= sampleCalls {
		m.load.SessionsPerBatch = m.sample.sessions / max(m.sample.batches, 1)
		m.sample = sample{began: now}
	}
}
