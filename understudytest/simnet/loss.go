package simnet

import (
	"net"
	"time"
)

// retransmitTimeout is how long Linux takes at least to notice that a write was lost.
const retransmitTimeout = 200 * time.Millisecond

// HostAnswers stands in for the kernel's evidence; see package traffic. Like a kernel, c knows
// nothing about a fault until one of its own packets goes unacknowledged.
func (c *conn) HostAnswers() bool {
	c.n.mu.Lock()
	defer c.n.mu.Unlock()

	hasNoticedLoss := !c.noticesLossAt.IsZero() && !time.Now().Before(c.noticesLossAt)
	return !c.closed && !hasNoticedLoss
}

// SetKeepAliveConfig sends TCP keepalive probes at config.Interval, or stops them if that is 0.
func (c *conn) SetKeepAliveConfig(config net.KeepAliveConfig) error {
	c.n.mu.Lock()
	defer c.n.mu.Unlock()

	c.stopProbes()
	if config.Enable && config.Interval > 0 {
		c.probe(config.Interval)
	}
	return nil
}

// probe sends a keepalive probe, and schedules the next. The caller must hold Network.mu.
func (c *conn) probe(interval time.Duration) {
	if c.closed {
		return
	}
	if !c.isAcknowledged() {
		c.recordLoss(interval)
	}

	var timer *time.Timer
	timer = time.AfterFunc(interval, func() {
		c.n.mu.Lock()
		defer c.n.mu.Unlock()
		if c.nextProbe == timer {
			c.probe(interval)
		}
	})
	c.nextProbe = timer
}

// stopProbes cancels the next keepalive probe. The caller must hold Network.mu.
func (c *conn) stopProbes() {
	if c.nextProbe != nil {
		c.nextProbe.Stop()
		c.nextProbe = nil
	}
}

// isAcknowledged reports whether the other host acknowledges what c sends now, as a paused host
// does. The caller must hold Network.mu.
func (c *conn) isAcknowledged() bool {
	return !c.isCutOff() && !c.n.dead[c.remote] && !c.n.partitioned[Link{c.remote, c.local}]
}

// recordLoss records an unacknowledged packet, which c notices after delay. The loss is permanent,
// because the network retransmits nothing. The caller must hold Network.mu.
func (c *conn) recordLoss(delay time.Duration) {
	if at := time.Now().Add(delay); c.noticesLossAt.IsZero() || at.Before(c.noticesLossAt) {
		c.noticesLossAt = at
	}
}
