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

// A mode begins at its threshold, and ends below half of it.
const (
	busyCallsPerSecond = 1000
	// Acknowledging through the primary adds a hop. It replaces one message from each backup to
	// each session of a batch, so it saves nothing if the batch has few sessions.
	crowdedSessionsPerBatch = 4
)

// Sample is the load on a primary during one interval.
type Sample struct {
	CallsPerSecond   int // of all sessions; each message of a stream counts as a call
	SessionsPerBatch int // the mean over the batches that were sent to the backups at Stable
}

// Next returns the mode that follows m under the load s.
func (m Mode) Next(s Sample) Mode {
	switch {
	case !reaches(s.CallsPerSecond, busyCallsPerSecond, m >= Busy):
		return Quiet
	case !reaches(s.SessionsPerBatch, crowdedSessionsPerBatch, m == Crowded):
		return Busy
	}
	return Crowded
}

func reaches(value, threshold int, reachedBefore bool) bool {
	return value >= threshold || reachedBefore && value >= threshold/2
}

// Multiplexes reports whether the primary lets clients multiplex their calls.
func (m Mode) Multiplexes() bool { return m >= Busy }

// Relays reports whether clients leave it to the primary to send their requests to the backups.
func (m Mode) Relays() bool { return m >= Busy }

// CollectsAcks reports whether backups acknowledge to the primary only, which holds each reply
// until they have.
func (m Mode) CollectsAcks() bool { return m == Crowded }

// A sample ends after sampleInterval, or as soon as it has enough calls to prove the primary busy.
const (
	sampleInterval = 500 * time.Millisecond
	sampleCalls    = int(busyCallsPerSecond * sampleInterval / time.Second)
)

// Meter measures the load. Its zero value begins a sample at time 0.
type Meter struct {
	began                    time.Duration
	calls, batches, sessions int
}

// NewMeter returns a meter whose first sample begins at now.
func NewMeter(now time.Duration) Meter { return Meter{began: now} }

// AddCall counts a call, and reports whether that completes the sample.
func (m *Meter) AddCall() (complete bool) {
	m.calls++
	return m.calls >= sampleCalls
}

// AddBatch counts a batch that has the requests of the given number of sessions, if there are any.
func (m *Meter) AddBatch(sessions int) {
	if sessions > 0 {
		m.batches++
		m.sessions += sessions
	}
}

// Take returns the current sample and begins the next, if the sample is complete.
func (m *Meter) Take(now time.Duration) (s Sample, complete bool) {
	elapsed := now - m.began
	if elapsed < sampleInterval && m.calls < sampleCalls {
		return s, false
	}
	s.CallsPerSecond = int(time.Duration(m.calls) * time.Second / max(elapsed, time.Millisecond))
	s.SessionsPerBatch = m.sessions / max(m.batches, 1)
	*m = NewMeter(now)
	return s, true
}
