package client

import (
	"slices"
	"time"
)

// A poison call crashes the process that executes it, so retrying it would crash every replica. To
// tell it from the other calls in flight, the client retries each candidate in isolation.

// crashConfirmTimeout delays failing a call for having crashed a third primary: that primary must
// stay disconnected this long, unless a new epoch starts first.
const crashConfirmTimeout = time.Second

// recordCrash records that the connection to the primary broke during an attempt, once per epoch.
//
// The client counts these crashes to detect a poison call: one that crashes each primary that
// executes it, and whose retries would destroy the group.
func (c *call) recordCrash() {
	cl := c.session.client

	// An idle stream has no pending input that could have caused the crash.
	if c.stream != nil && c.stream.isIdle() {
		return
	}

	// The crash is attributed to cl.primary, so the attempt must have gone to that replica.
	if cl.primary.IsZero() || c.attempt.epoch != c.session.order.Epoch() {
		return
	}

	// Several attempts can fail because of one crash. Counting each would make a harmless call
	// look like a poison call.
	if n := len(c.crashes); n > 0 && c.crashes[n-1].epoch == c.attempt.epoch {
		return
	}
	c.crashes = append(c.crashes, crash{c.attempt.epoch, cl.primary, cl.elapsed()})
}

// crashedPrimaries returns the primaries that crashed during this call. It excludes those that are
// connected again or closed their stream gracefully, as on shutdown, eviction or deposition.
//
// c.crashes lists each primary whose connection broke during an attempt. After three real crashes,
// the client takes the call for their cause and fails it.
func (c *call) crashedPrimaries() (names []string) {
	cl := c.session.client
	for i, d := range c.crashes {
		alive := slices.ContainsFunc(cl.links, func(l *Link) bool { return l.up && l.peer.member == d.primary })
		if alive || cl.closedGracefully[d.primary] {
			continue
		}

		// A reset connection looks like a crash at first. Count the third, which fails the call,
		// only once a new epoch has begun or the primary has had time to reconnect.
		isLatest := i == len(c.crashes)-1 && d.epoch == c.session.order.Epoch()
		isUnconfirmed := isLatest && cl.elapsed()-d.at < crashConfirmTimeout
		if isUnconfirmed && i >= 2 {
			continue
		}
		names = append(names, d.primary.Name)
	}
	return names
}

// checkPoison returns the verdict on a possible poison call. After two crashes the call waits for
// the session's ordinary calls to end and is retried in isolation. After a third crash it fails.
//
// A poison call crashes the primary that executes it. s.poison lists the suspects.
func (c *call) checkPoison() verdict {
	s := c.session
	switch crashed := c.crashedPrimaries(); {
	case len(crashed) > 2:
		c.reply = reply{err: errPoison(c.Method, crashed)}
		return verdictUnknown
	case len(crashed) < 2 || s.endErr != nil:
		c.clearPoison()
		return verdictRetry
	}
	if !slices.Contains(s.poison, c) {
		s.poison = append(s.poison, c)
		for _, other := range s.calls.open {
			notify(other.stream.writable) // wake blocked Sends: a suspected stream bypasses the admission queue
		}
		s.client.broadcast() // wake the other suspected calls, which no longer have to wait for c
	}
	if c.isIsolated() {
		return verdictRetry
	}
	return verdictWait
}

// isIsolated reports whether c, a call suspected of crashing primaries, may now be retried alone:
// it is the first suspect, and no unsuspected call is active.
func (c *call) isIsolated() bool {
	s := c.session
	for other := range s.inFlight {
		if other.predecessor() != 0 { // ignore a one-way call that is blocked behind an earlier one
			continue
		}
		if !slices.Contains(s.poison, other) && (other.stream == nil || !other.stream.isIdle()) {
			return false
		}
	}
	return s.poison[0] == c
}
