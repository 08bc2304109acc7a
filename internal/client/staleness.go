package client

import "time"

// A read-only stream that receives nothing may be idle, or its primary may be deposed or out of
// reach. The client therefore needs confirmations (the staleness bound rule): an accepted output,
// or a pong from a primary that no backup can have replaced unnoticed.

// stalenessTimeout is how long a read-only stream lasts without a confirmation. An idle stream gets
// one per tickInterval, so it survives every outage that its session survives.
func (cl *Client) stalenessTimeout() time.Duration {
	return cl.group.timeouts.Session() + 2*tickInterval
}

// isStale reports whether c is a read-only stream whose confirmation is overdue.
func (c *call) isStale() bool { return c.stream != nil && c.stream.staleErr != nil }

// confirmReads records a confirmation of the session's read-only streams. It skips those that the
// primary rejects, because they miss the writes of other calls while they retry.
func (s *session) confirmReads() {
	for c := range s.calls.reads {
		if c.stream.rejection == nil {
			c.stream.unconfirmed = 0
		}
	}
}

// checkStaleness runs once per keepalive check, and ends the read-only streams whose confirmation
// is overdue. It reports whether any stream is open, and whether one needs a ping of the primary.
//
// A silent stream may be idle, or its primary may be deposed and miss new writes. A confirmation
// rules out the latter: it is a message on the stream, or a pong from a primary that may still
// serve reads. It resets st.unconfirmed.
func (cl *Client) checkStaleness() (hasReads, needsPing bool) {
	// Count checks instead of reading the clock, so that a pause of this process ends no stream.
	elapsed := cl.keepaliveInterval()

	// On a slow link, a confirmation may be queued behind a large transfer. That is no excuse if
	// the primary's last pong said that it cannot serve reads.
	l := cl.primaryLink()
	mayBeDelayed := l != nil && l.carriesBulk() && !l.refusesReads

	for s := cl.session; s != nil; s = s.prev {
		for c := range s.calls.reads {
			st := c.stream

			// Pause the count only if a confirmation can be on its way. The client pings for one
			// after tickInterval, and a stream that the primary has refused to resume gets none.
			expectsConfirmation := st.rejection == nil && st.unconfirmed > tickInterval
			if !mayBeDelayed || !expectsConfirmation {
				st.unconfirmed += elapsed
			}
			hasReads = true
			needsPing = needsPing || st.unconfirmed > tickInterval

			if timeout := cl.stalenessTimeout(); st.unconfirmed >= timeout {
				st.staleErr = errStale(c.Method, timeout, c.diagnoseLocked())
				c.cancelAttempt()
				cl.broadcast() // the call may be waiting to retry
			}
		}
	}
	return hasReads, needsPing
}
