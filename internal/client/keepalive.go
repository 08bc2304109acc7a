package client

import (
	"time"
)

// This file knows what to do about a connection on which nothing is heard. It may be half-open: a
// NAT has forgotten it, or the machine at its other end has gone without a word. Nobody tells, what
// is sent on it is lost, and a new stream or RPC goes the same way. So the replica is asked for an
// answer, and if nothing comes, connected to anew.

// lateEvery is how often calls in flight are looked at. One that was there at the last two looks is
// late: its primary is asked, on the stream, whether it hears; if it has said nothing there by the
// next look but one, it is given a new connection, where the call is issued again.
const keepaliveInterval = 250 * time.Millisecond

// attempted notes that an attempt begins.
func (c *call) startKeepalive() {
	cl := c.session.client
	keepalive := &cl.keepalive
	c.attempt.startCheck = keepalive.checks
	if keepalive.running {
		return
	}
	keepalive.running = true
	if keepalive.timer == nil {
		keepalive.timer = time.AfterFunc(keepaliveInterval, cl.checkKeepalive)
	} else {
		keepalive.timer.Reset(keepaliveInterval)
	}
}

// lookForLate is what the timer calls. It looks at the calls in flight, as long as there are any.
func (cl *Client) checkKeepalive() {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	cl.keepalive.checks++
	checks := cl.keepalive.checks
	active, late := cl.scanAttempts()
	if cl.session.calls.ended > 0 {
		cl.session.reportStreams()
	}
	all := cl.keepalive.checkPingAll(cl.session, active, late)
	if cl.keepalive.running = (active || all || cl.session.frames.needsPing) && cl.ctx.Err() == nil; !cl.keepalive.running {
		return
	}
	cl.keepalive.timer.Reset(keepaliveInterval)
	if active {
		cl.session.refreshTick()
	}
	if l := cl.primaryLink(); l != nil && len(cl.session.calls.open)+len(cl.session.calls.reads) > 0 {
		late = late || l.sender.tick || l.pingedAt != 0 // hear whether the connection lives, though nobody waits
	}
	for _, l := range cl.links {
		switch {
		case !l.up || !all && (!late || !l.isPrimary()):
			l.pingedAt = 0
		case l.pingedAt == 0:
			l.pingedAt, l.sender.ping = checks, true
			l.sender.flush()
		case checks-l.pingedAt >= 2:
			l.pingedAt = 0
			l.reconnectLocked()
		}
	}
}

// someLate says whether attempts are under way, and whether one of them is late.
func (cl *Client) scanAttempts() (active, late bool) {
	for s := cl.session; s != nil; s = s.prev {
		for c := range s.inFlight {
			if c.attempt.cancel == nil && c.attempt.link == nil {
				continue
			}
			if active = true; cl.keepalive.checks-c.attempt.startCheck >= 2 && (c.stream == nil || !c.stream.isIdle()) {
				return true, true
			}
		}
	}
	return active, false
}
