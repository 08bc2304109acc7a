package client

import (
	"slices"
	"time"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// probeTimeout is how long the primary has to answer the ping that a probe triggers. A backup waits
// equally long for its own ping, concurrently, so the probe does not delay a failover.
const probeTimeout = 100 * time.Millisecond

// probe is a backup's latest request to check the primary. The client replies only if the primary
// is unavailable to it too, which makes it a witness in that backup's pre-vote.
type probe struct {
	stamp   uint64 // request ID to echo to the backup; 0 if no request is open
	primary *Link
	pinging bool // a ping's timeout is pending

	reported uint64 // Hello.UnreachablePrimary of the current stream
}

// startProbe checks the primary on behalf of the backup at the other end of l.
func (l *Link) startProbe(req *pb.Probe) {
	cl := l.client
	l.probe.stamp = req.GetStamp()
	i := slices.IndexFunc(cl.links, func(other *Link) bool { return other.Name == req.GetPrimary() })
	if i < 0 {
		l.confirmProbe()
		return
	}
	primary := cl.links[i]
	l.probe.primary = primary
	switch {
	case !primary.up && primary.streamErr == nil && primary.dialErr == nil && cl.session.number == 0:
		// A healthy primary delays a new session's Welcome until it has evicted this backup.
	case !primary.up || primary.peer.member.Incarnation != req.GetIncarnation():
		l.confirmProbe()
	case !l.probe.pinging:
		l.pingPrimary(primary)
	}
}

// pingPrimary confirms l's probe unless a message arrives from the primary within probeTimeout.
func (l *Link) pingPrimary(primary *Link) {
	l.probe.pinging, primary.sender.ping = true, true
	primary.sender.flush()
	received := primary.received
	time.AfterFunc(probeTimeout, func() {
		l.client.mu.Lock()
		defer l.client.mu.Unlock()
		l.probe.pinging = false
		if l.probe.primary == primary && primary.received == received {
			l.confirmProbe()
		}
	})
}

// confirmProbe reports to the backup that the primary is unavailable.
func (l *Link) confirmProbe() {
	if l.probe.stamp != 0 {
		l.sender.witness, l.probe.stamp = l.probe.stamp, 0
		l.sender.flush()
	}
}

// confirmProbes confirms every open probe of a primary. A probe stays open after the primary has
// sent a message, because that message may have been its last; backups ignore outdated stamps.
func (cl *Client) confirmProbes(primary *Link) {
	for _, l := range cl.links {
		if l.probe.primary == primary {
			l.confirmProbe()
		}
	}
}

// unreachablePrimary returns the primary's incarnation if this client has no session and has failed
// to connect to it, and otherwise 0.
func (cl *Client) unreachablePrimary() uint64 {
	primary := cl.group.primary
	failed := func(l *Link) bool { return l.Name == primary.Name && l.dialErr != nil }
	if cl.session.number == 0 && slices.ContainsFunc(cl.links, failed) {
		return primary.Incarnation
	}
	return 0
}

// refreshHellos restarts the streams to backups whose Hello has an outdated UnreachablePrimary.
// Until a session is open, the Hello is the only message that a backup reads.
func (cl *Client) refreshHellos() {
	if cl.session.number != 0 {
		return
	}
	current := cl.unreachablePrimary()
	for _, l := range cl.links {
		if !l.up && l.restart != nil && l.Name != cl.group.primary.Name && l.probe.reported != current {
			l.restart()
		}
	}
}
