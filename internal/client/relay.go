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
	toAll   uint64 // frames up to this seqNum go to every replica; the primary relays the rest
	pace    pace
	unshown bool // a call was relayed at Stable since the backups were last pinged
}

func (r *relay) isRelayed(seqNum uint64) bool { return seqNum > r.toAll }

// chooseRelay counts a request of size bytes and decides whether the primary relays it. A group's
// nested call is never relayed, because its sender may fail together with the request. Nor is a
// call above the group's level: the backups would not learn that they must acknowledge it at once.
func (k *call) chooseRelay(size int) bool {
	s, src := k.session, k.session.of
	lowRate := s.frames.pace.calls(src.elapsed(), k.isStable())
	if !lowRate || k.FanOut || src.speaksIn != 0 || k.level != 0 || size > wire.MaxInMessage {
		return false
	}
	if l := src.toPrimary(); l == nil || l.session != s || !l.peer.passes {
		return false
	}
	s.frames.unshown = s.frames.unshown || k.isStable()
	return true
}

// fanOut sends the frames up to a seqNum to every replica, including those that were relayed.
func (s *session) fanOut(upTo uint64, urgent bool) {
	if upTo <= s.frames.toAll {
		return
	}
	s.frames.toAll = upTo
	for _, l := range s.of.links {
		if l.session == s {
			l.enqueued(urgent)
		}
	}
}

// asksAll says whether the backups are asked, too. At Stable a call would wait for one that doesn't
// hear, and no frame shows that while the primary passes calls on (R17). So they are asked when a
// call is late, and once there was none for a while, until all have answered.
func (l *late) asksAll(s *session, some, late bool) bool {
	f := &s.frames
	quiet := !some && f.next() == l.next
	l.next = f.next()
	if f.unshown && (late || quiet) {
		f.unshown = false
		return true
	}
	return slices.ContainsFunc(s.of.links, func(l *Link) bool { return l.hailed != 0 && !l.isPrimary() })
}

const (
	// often is how many calls a second are many: three frames go in one message then. At Stable
	// nobody waits for more, so that takes more calls.
	often, oftenAtStable = 1000, 10_000
	// settles is how much many calls a source is ahead, or behind, when it becomes the other.
	settles = time.Second
	// showsEvery is how often a frame goes to all anyway: nothing else would show that a connection
	// is dead.
	showsEvery = 10 * time.Second
)

// pace is how often a session calls. Each call costs a share of a second, and time pays for it. Who
// owes a second calls often, who owes nothing calls seldom, and in between it stays as it was.
type pace struct {
	paid   time.Duration // when all is, by the elapsed clock
	seldom bool
	shown  time.Duration // when a frame went to all though the session calls seldom
}

// begins lets a session begin as one that calls often, and whose streams have just begun.
func (p *pace) begins(now time.Duration) { *p = pace{paid: now + settles, shown: now} }

// calls counts a call, and says whether the primary is to pass it on.
func (p *pace) calls(now time.Duration, stable bool) (passOn bool) {
	share := time.Second / often
	if stable {
		share = time.Second / oftenAtStable
	}
	if p.paid <= now {
		p.paid, p.seldom = now, true
	}
	if p.paid += share; p.paid >= now+settles {
		p.paid, p.seldom = now+settles, false
	}
	if now-p.shown < showsEvery {
		return p.seldom
	}
	p.shown = now
	return false
}
