package client

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
)

// A request reaches the backups in one of two ways (the relay rule). Normally the client fans out:
// it sends its frames to every replica. A busy primary asks its clients to send to it only, and
// relays the requests of all of them in batches.

// probeInterval is how often a client whose requests are relayed sends one to the backups itself,
// to detect dead connections.
const probeInterval = 10 * time.Second

// relay tracks which of a session's requests the primary, not the client, sends to the backups.
type relay struct {
	fanOutUpTo uint64        // frames up to this seqNum go to every replica; the primary relays the rest
	probedAt   time.Duration // see probeInterval
	needsPing  bool          // a call was relayed at Stable since the backups were last pinged
}

func (r *relay) isRelayed(seqNum uint64) bool { return seqNum > r.fanOutUpTo }

// chooseRelay reports whether the primary, not the client, should send this request of size bytes
// to the backups. A busy primary offers that, because batching small requests costs less CPU.
func (c *call) chooseRelay(size int) bool {
	s := c.session
	cl := c.session.client

	// An entry replica's session is always detached, so the primary sends the backups its requests
	// in any case.
	if cl.forwarding {
		return true
	}

	// A nested call's sender may crash together with the primary, and no copy of the request would
	// remain. If a call's level is above the group's, only the client's own copy tells the backups
	// to acknowledge it at once. c.FanOut is the user's option WithFanOut.
	isNested := cl.callerEpoch != 0
	exceedsGroupLevel := c.level > cl.level
	if c.FanOut || isNested || exceedsGroupLevel || size > wire.MaxInMessage {
		return false
	}

	// Only a busy primary offers to relay, and its offer applies to one stream.
	if l := cl.primaryLink(); l == nil || l.session != s || !l.relays {
		return false
	}

	// An occasional request to the backups reveals a dead connection before a takeover needs it.
	if now := cl.elapsed(); now-s.frames.probedAt >= probeInterval {
		s.frames.probedAt = now
		return false
	}

	// At Stable the call waits for acknowledgements from the backups, but sends them nothing that
	// would reveal a dead connection. Ask the keepalive check to ping them.
	s.frames.needsPing = s.frames.needsPing || c.isStable()
	return true
}

// fanOut makes the session's links send the frames up to a seqNum to their replicas, including the
// frames that were relayed.
func (s *session) fanOut(upTo uint64, urgent bool) {
	if upTo <= s.frames.fanOutUpTo {
		return
	}
	s.frames.fanOutUpTo = upTo
	for _, l := range s.client.links {
		if l.session == s {
			l.notifyFrame(urgent)
		}
	}
}

// checkPingAll decides whether to ping the backups too. At Stable a dead connection to a backup
// blocks calls, and relayed calls send no frames that would reveal it. So backups are pinged when a
// call is overdue or the session goes idle.
func (ka *keepalive) checkPingAll(s *session, active, late bool) bool {
	f := &s.frames
	quiet := !active && f.next() == ka.next
	ka.next = f.next()
	if f.needsPing && (late || quiet) {
		f.needsPing = false
		return true
	}
	return false
}
