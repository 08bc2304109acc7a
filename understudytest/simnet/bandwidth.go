package simnet

import (
	"cmp"
	"time"
)

// Mbit is a bandwidth of one megabit per second, for [Network.SetBandwidth].
const Mbit = 1_000_000

// SetBandwidth limits l to a number of bits per second; 0 removes the limit. The connections on l
// share the bandwidth equally. If l.To or l.From is empty, one limit covers all links from or to
// the other host, like its access line. Only the first limit that exists applies to a write: that
// of its link, of its sender, or of its receiver.
//
// Writes never block, so a small message waits behind all earlier data of its connection, as it
// does with large socket buffers. Kill, Partition and HalfOpen drop the data that is still waiting.
func (n *Network) SetBandwidth(l Link, bitsPerSecond int) {
	n.mu.Lock()
	defer n.mu.Unlock()

	s := cmp.Or(n.shapers[l], &shaper{n: n})
	s.bytesPerSecond = (max(bitsPerSecond, 0) + 7) / 8
	if bitsPerSecond > 0 {
		n.shapers[l] = s
	} else {
		delete(n.shapers, l)
	}
}

// Bytes returns the number of bytes that l has carried, without those that wait for bandwidth.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (n *Network) Bytes(l Link) int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.bytes[l]
}

// A shaper transmits one packet of each waiting connection in turn. Network.mu guards it.
type shaper struct {
	n              *Network
	bytesPerSecond int     // 0 once the limit is removed
	waiting        []*conn // those with unsent data; the first one is transmitting
}

// A packet holds one TCP segment, or on a fast link the data of a millisecond, which saves timers.
const (
	segmentSize         = 1460
	maxPacketsPerSecond = 1000
)

// send transmits b, or queues it if the link has a limit. The caller must hold Network.mu.
func (c *conn) send(b []byte) {
	n := c.n
	s := cmp.Or(n.shapers[c.link()], n.shapers[Link{From: c.local}], n.shapers[Link{To: c.remote}])
	switch {
	case c.unsent.Len() > 0: // b must not overtake this data, even if the limit was removed
		c.unsent.Write(b)
	case s == nil || len(b) == 0:
		c.transmit(b)
	default:
		c.unsent.Write(b)
		s.waiting = append(s.waiting, c)
		if len(s.waiting) == 1 {
			s.startPacket()
		}
	}
}

func (s *shaper) startPacket() {
	size := s.waiting[0].unsent.Len()
	var duration time.Duration
	if s.bytesPerSecond > 0 {
		size = min(size, max(segmentSize, s.bytesPerSecond/maxPacketsPerSecond))
		duration = time.Duration(size) * time.Second / time.Duration(s.bytesPerSecond)
	}
	time.AfterFunc(duration, func() { s.finishPacket(size) })
}

func (s *shaper) finishPacket(size int) {
	s.n.mu.Lock()
	defer s.n.mu.Unlock()

	c := s.waiting[0]
	s.waiting = s.waiting[1:]
	if !c.isAcknowledged() {
		c.recordLoss(retransmitTimeout)
	}
	if c.isCutOff() || !c.transmit(c.unsent.Next(size)) {
		c.unsent.Reset()
	}

	if c.unsent.Len() > 0 {
		s.waiting = append(s.waiting, c)
	}
	c.sendEOFIfDue()
	if len(s.waiting) > 0 {
		s.startPacket()
	}
}
