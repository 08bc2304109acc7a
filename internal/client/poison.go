package client

import (
	"slices"
	"time"
)

// This file has calls that may be the reason for which primaries die: a request that ends the
// process which executes it would end one replica after the other. Which of the calls in flight it
// is nobody knows, until one is alone.

// away is how long a primary's stream stays away before the last death of a suspect counts, while
// no other primary is known.
const crashConfirmTimeout = time.Second

// brokeOff notes that the connection broke with an attempt of the present epoch.
func (c *call) recordCrash() {
	cl := c.session.client
	if c.stream != nil && c.stream.isIdle() {
		return
	}
	if n := len(c.crashes); cl.primary.IsZero() || c.attempt.epoch != c.session.order.Epoch() || n > 0 &&
		c.crashes[n-1].epoch == c.attempt.epoch {
		return
	}
	c.crashes = append(c.crashes, crash{c.attempt.epoch, cl.primary, cl.elapsed()})
}

// died names the primaries whose processes have died with this call: not those whose stream is
// there, nor those that have ended it in order (a stop, an eviction, another primary).
func (c *call) crashedPrimaries() (names []string) {
	cl := c.session.client
	for i, d := range c.crashes {
		alive := slices.ContainsFunc(cl.links, func(l *Link) bool { return l.up && l.peer.member == d.primary })
		early := i == len(c.crashes)-1 && d.epoch == c.session.order.Epoch() && cl.elapsed()-d.at < crashConfirmTimeout
		if alive || cl.closedGracefully[d.primary] || early && i >= 2 {
			continue
		}
		names = append(names, d.primary.Name)
	}
	return names
}

// suspect says what becomes of a call with which primaries may have died. With two it is held back
// until the session's others have ended, but for those that are held back, too; then it is issued
// alone. With a third one it has ended.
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
			notify(other.stream.writable) // its messages may pass others now
		}
		s.client.broadcast() // the others may be alone now
	}
	if c.isIsolated() {
		return verdictRetry
	}
	return verdictWait
}

// isAlone says whether it is a suspect's turn.
func (c *call) isIsolated() bool {
	s := c.session
	for other := range s.inFlight {
		if other.predecessor() != 0 { // it cannot run before the oldest one-way call
			continue
		}
		if !slices.Contains(s.poison, other) && (other.stream == nil || !other.stream.isIdle()) {
			return false
		}
	}
	return s.poison[0] == c
}
