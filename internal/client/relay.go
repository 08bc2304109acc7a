package client

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
)

// A request reaches the backups in one of two ways (the relay rule). A high-rate client fans out:
// it sends its frames to every replica, in batches. A low-rate client has nothing to batch, so it
// sends to the primary only, which relays the requests of all such clients in one batch.

// relay tracks which of a session's requests the primary, not the client, sends to the backups.
type relay struct {
	fanOutUpTo uint64 // frames up to this seqNum go to every replica; the primary relays the rest
	rate       rateEstimator
	needsPing  bool // a call was relayed at Stable since the backups were last pinged
}

func (r *relay) isRelayed(seqNum uint64) bool { return seqNum > r.fanOutUpTo }

// chooseRelay updates the call rate and reports whether the primary, not the client, should send
// this request to the backups. Nested calls are never relayed, because a crash could lose both the
// request and its sender. Nor are calls with a higher level than the group's default, because the
// backups would not learn that they must acknowledge them at once.
func (c *call) chooseRelay(size int) bool {
	s, cl := c.session, c.session.client
	if cl.forwarding { // the primary sends the backups every request of a session that is not attached
		return true
	}
	now := cl.elapsed()
	probes := s.frames.rate.isFanOutDue(now)
	lowRate := s.frames.rate.record(now, c.isStable())
	if o, _ := cl.MethodOptions(c.Method); o.PrimaryOnly && !probes {
		lowRate = true // the primary sends the backups such a request together with its result
	}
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

const (
	// highRate is the rate, in calls per second, from which a client sends requests to the backups
	// itself, about three per batch. Level Stable never waits to fill a batch, so it needs more.
	highRate, highRateAtStable = 1000, 10_000
	// bucketSize is the capacity of the leaky bucket, as the time that it takes to drain.
	bucketSize = time.Second
	// fanOutInterval is how often a low-rate client sends a request directly to the backups instead
	// of through the primary, to detect dead connections.
	fanOutInterval = 10 * time.Second
)

// rateEstimator is a leaky bucket with hysteresis: a session becomes high-rate when the bucket
// fills and low-rate when it empties.
type rateEstimator struct {
	emptyAt    time.Duration // when the bucket will be empty, on the elapsed clock
	lowRate    bool
	lastFanOut time.Duration // time of the last periodic fan-out
}

// reset fills the bucket, so that a new session starts as high-rate.
func (e *rateEstimator) reset(now time.Duration) {
	*e = rateEstimator{emptyAt: now + bucketSize, lastFanOut: now}
}

// isFanOutDue reports whether the next request must fan out to detect dead connections.
func (e *rateEstimator) isFanOutDue(now time.Duration) bool {
	return now-e.lastFanOut >= fanOutInterval
}

// record counts a call and reports whether the primary should relay it.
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
	if !e.isFanOutDue(now) {
		return e.lowRate
	}
	e.lastFanOut = now
	return false
}
