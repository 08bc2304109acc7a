package client

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/traffic"
)

// The overloaded replica rule: if a replica is late but its host answers, the client waits, for at
// most timeouts.Set.OverloadedReplica. Otherwise it gives up at once. Package traffic defines when
// a host answers.
//
// A new connection cannot help an overloaded replica. It adds a handshake and the resent requests
// to the queue, so a fleet that gave up would never let the replica recover. A hung process needs
// no new connection either, because the backups replace it. But the wait must end, because a proxy
// also answers for a replica that it cannot reach.
//
// The rule applies to a late pong, acknowledgement or stream header, after which the client
// replaces the connection, and to a silent primary, which it reports to the backups. The kernel has
// evidence only while data is in flight, so the client keeps pinging while it waits.

// isOverloaded reports whether the client should keep waiting for l's replica, which has owed it an
// answer on conn for the given time.
func (l *Link) isOverloaded(conn *traffic.Meter, waited time.Duration) bool {
	return waited < l.client.group.timeouts.OverloadedReplica() && conn.HostAnswers()
}

// isPrimaryOverloaded reports whether the client should not yet report the primary, which has been
// silent for the given time. That silence spans connections, so the latest supplies the evidence.
func (cl *Client) isPrimaryOverloaded(silence time.Duration) bool {
	for _, l := range cl.links {
		if l.Name == cl.primary.Name {
			// An outage must not use up the wait, because its end is when a replica is busiest. A
			// new handshake does not restart the wait, or a proxy could prolong it without limit.
			return l.isOverloaded(l.accepted, min(silence, cl.elapsed()-l.notAcceptedAt))
		}
	}
	return false
}

// RecordHandshake records that a replica's host has accepted a connection. RecordDial follows.
func (cl *Client) RecordHandshake(name, addr string, conn *traffic.Meter) {
	cl.mu.Lock()
	defer cl.mu.Unlock()

	for _, l := range cl.links {
		if l.Name == name && l.Addr == addr {
			l.accepted = conn
		}
	}
}

// recordFailedDial records that an attempt to connect has ended without a connection.
func (l *Link) recordFailedDial() {
	if l.accepted == nil {
		l.notAcceptedAt = l.client.elapsed()
	}
	l.accepted = nil
}
