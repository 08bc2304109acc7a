package client

import (
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
)

// This file decides how a request reaches the backups. A high-rate client fans out: it sends its
// frames to every replica, in batches. A low-rate client has nothing to batch, so it sends to the
// primary only, which relays the requests of all such clients in one batch.

// relay is the relay state of one session.
type relay struct {
	fanOutUpTo uint64 // frames up to this seqNum go to every replica; the primary relays the rest
	rate       rateEstimator
	needsPing  bool // a call was relayed at Stable since the backups were last pinged
}

func (r *relay) isRelayed(seqNum uint64) bool { return seqNum > r.fanOutUpTo }

// chooseRelay counts a request of size bytes and decides whether the primary relays it. A group's
// nested call is never relayed, because its sender may fail together with the request. Nor is a
// call above the group's level: the backups would not learn that they must acknowledge it at once.
func (c *call) chooseRelay(size int) bool {
	s, cl := c.session, c.session.client
	lowRate := s.frames.rate.record(cl.elapsed(), c.isStable())
	if !lowRate || c.FanOut || cl.callerEpoch != 0 || c.level != 0 || size > wire.MaxInMessage {
		return false
	}
	if l := cl.primaryLink(); l == nil || l.session != s || !l.peer.relays {
		return false
	}
	s.frames.needsPing = s.frames.needsPing || c.isStable()
	return true
}

// fanOut sends the frames up to a seqNum to every replica, including those that were relayed.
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

// asksAll says whether the backups are asked, too. At Stable a call would wait for one that doesn't
// hear, and no frame shows that while the primary passes calls on (R17). So they are asked when a
// call is late, and once there was none for a while, until all have answered.
func (ka *keepalive) checkPingAll(s *session, some, late bool) bool {
	f := &s.frames
	quiet := !some && f.next() == ka.next
	ka.next = f.next()
	if f.needsPing && (late || quiet) {
		f.needsPing = false
		return true
	}
	return slices.ContainsFunc(s.client.links, func(l *Link) bool { return l.pingedAt != 0 && !l.isPrimary() })
}

const (
	// often is how many calls a second are many: three frames go in one message then. At Stable
	// nobody waits for more, so that takes more calls.
	highRate, highRateAtStable = 1000, 10_000
	// settles is how much many calls a source is ahead, or behind, when it becomes the other.
	bucketSize = time.Second
	// showsEvery is how often a frame goes to all anyway: nothing else would show that a connection
	// is dead.
	fanOutInterval = 10 * time.Second
)

// pace is how often a session calls. Each call costs a share of a second, and time pays for it. Who
// owes a second calls often, who owes nothing calls seldom, and in between it stays as it was.
type rateEstimator struct {
	emptyAt    time.Duration // when all is, by the elapsed clock
	lowRate    bool
	lastFanOut time.Duration // when a frame went to all though the session calls seldom
}

// begins lets a session begin as one that calls often, and whose streams have just begun.
func (e *rateEstimator) reset(now time.Duration) {
	*e = rateEstimator{emptyAt: now + bucketSize, lastFanOut: now}
}

// calls counts a call, and says whether the primary is to pass it on.
func (e *rateEstimator) record(now time.Duration, stable bool) (relayed bool) {
	cost := time.Second / highRate
	if stable {
		cost = time.Second / highRateAtStable
	}
	if e.emptyAt <= now {
		e.emptyAt, e.lowRate = now, true
	}
	if e.emptyAt += cost; e.emptyAt >= now+bucketSize {
		e.emptyAt, e.lowRate = now+bucketSize, false
	}
	if now-e.lastFanOut < fanOutInterval {
		return e.lowRate
	}
	e.lastFanOut = now
	return false
}
