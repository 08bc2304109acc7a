package client

import "time"

// keepaliveInterval is the period of the check for half-open connections, which silently drop every
// stream and RPC after a NAT timeout or a host failure. If a call stays in flight for two checks,
// the client pings the primary. After two more without a message, it reconnects and retries.
func (cl *Client) keepaliveInterval() time.Duration { return cl.group.timeouts.Keepalive() }

// startKeepalive records the start of an attempt and makes sure that the timer is running.
func (c *call) startKeepalive() {
	cl := c.session.client
	keepalive := &cl.keepalive
	c.attempt.startCheck = keepalive.checks
	if keepalive.running {
		return
	}
	keepalive.running = true
	if keepalive.timer == nil {
		keepalive.timer = time.AfterFunc(cl.keepaliveInterval(), cl.checkKeepalive)
	} else {
		keepalive.timer.Reset(cl.keepaliveInterval())
	}
}

// checkKeepalive is the timer's callback. It re-arms the timer while calls or pings are pending.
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
	cl.keepalive.running = (active || all || cl.session.frames.needsPing) && cl.ctx.Err() == nil
	if !cl.keepalive.running {
		return
	}
	cl.keepalive.timer.Reset(cl.keepaliveInterval())
	if active {
		cl.session.refreshTick()
	}
	if l := cl.primaryLink(); l != nil && len(cl.session.calls.open)+len(cl.session.calls.reads) > 0 {
		late = late || l.sender.tick || l.pingedAt != 0 // idle streaming calls need a liveness check too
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

// scanAttempts reports whether any attempt is in flight, and whether one is overdue.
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
