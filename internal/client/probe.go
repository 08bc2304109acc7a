package client

import (
	"slices"
	"time"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// probe is a backup's latest request that this client check the primary. The client replies only if
// it cannot reach the primary either. The backup counts that as support for starting an election.
type probe struct {
	stamp   uint64 // request ID to echo to the backup; 0 if no request is open
	primary *Link
	pinging bool // a ping's timeout is pending

	reported uint64 // the primary that this stream's Hello reported as unreachable, by incarnation; 0 if none
}

// startProbe handles a question from the backup at the other end of l: it has lost the primary, and
// asks whether this client has too. confirmProbe answers yes, which supports the backup's election.
// If the primary works, the client does not answer.
func (l *Link) startProbe(req *pb.Probe) {
	cl := l.client
	l.probe.stamp = req.GetStamp() // the answer echoes it

	// The client cannot reach a primary whose address it lacks.
	i := slices.IndexFunc(cl.links, func(other *Link) bool { return other.Name == req.GetPrimary() })
	if i < 0 {
		l.confirmProbe()
		return
	}

	primary := cl.links[i]
	l.probe.primary = primary
	isConnecting := !primary.up && primary.streamErr == nil && primary.dialErr == nil
	switch {
	case isConnecting && cl.session.number == 0:
		// The client has no session yet, and its first stream has not failed. Do not answer: a
		// healthy primary delays opening a session until it has evicted the disconnected backup.
	case !primary.up || primary.peer.member.Incarnation != req.GetIncarnation():
		// The client has no stream to the primary, or has one to another incarnation.
		l.confirmProbe()
	case !l.probe.pinging:
		// The stream appears to work, but the primary may hang.
		l.pingPrimary(primary)
	}
}

// pingPrimary pings the primary, and reports it as unavailable to the backup at the other end of l
// unless a message arrives in time. The backup pings concurrently, so this delays no failover.
func (l *Link) pingPrimary(primary *Link) {
	l.probe.pinging = true
	primary.ping()
	received := primary.received
	time.AfterFunc(l.client.group.timeouts.PreVote(0), func() {
		l.client.mu.Lock()
		defer l.client.mu.Unlock()
		l.probe.pinging = false

		// The pong may be waiting behind bulk data. A backup suspects a hung primary only after a
		// failure timeout, so the data that preceded the hang is too old to count.
		isSlow := primary.meter.SinceBulk() < l.client.group.timeouts.Failure()/2
		if l.probe.primary == primary && primary.received == received && !isSlow {
			l.confirmProbe()
		}
	})
}

// confirmProbe reports to the backup that the primary is unavailable.
//
// The stamp identifies the backup's question, and is 0 if none is unanswered.
func (l *Link) confirmProbe() {
	if l.probe.stamp != 0 {
		l.sender.witness = l.probe.stamp
		l.probe.stamp = 0
		l.sender.flush()
	}
}

// confirmProbes reports the primary as unavailable to every backup that asked about it, even if the
// primary answered a ping at the time. Backups ignore responses to outdated requests.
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

// refreshHellos notifies the backups that the primary has become reachable or unreachable. Until a
// session is open a backup reads only a stream's first message (Hello), so streams are restarted.
//
// A link that is not up but has a restart function has begun a stream, and probe.reported is what
// its Hello has declared.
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
