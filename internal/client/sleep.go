package client

import (
	"cmp"
	"context"
	"time"
)

// A Sleeper is a call whose handler has returned understudy.RetryOnChange. The call has ended
// without effect, and takes no place in its session. The primary sends a notice when it is worth
// making a new one. The owner must call Sleep.
type Sleeper struct {
	Timeout time.Duration // as given by the handler

	session *session
	id      uint64
	woken   chan struct{}
}

// id identifies the call in notices and cancellations.
func (c *call) id() uint64 { return cmp.Or(c.readID, c.seqNum) }

// beginSleep handles an accepted reply that asks the call to wait.
func (c *call) beginSleep(timeout time.Duration) {
	s := c.session

	// A write's rank, the lowest orderNum of its replies, keeps its position in the primary's queue
	// of waiting calls. A later reply has a lower one if the key has moved to another group.
	if at := c.reply.header.OrderNum; !c.ReadOnly && (c.rank == 0 || at < c.rank) {
		c.rank = at
	}

	if c.MayWait {
		c.Sleeper = &Sleeper{timeout, s, c.id(), make(chan struct{})}
	}
	switch {
	case c.MayWait && !c.woken:
		s.sleepers[c.id()] = c.Sleeper
		c.startKeepalive() // no notice arrives on a half-open connection
		return
	case c.MayWait:
		// The notice has overtaken the reply, or may be lost, so Sleep must return at once.
		close(c.Sleeper.woken)
	}
	s.cancelWaiter(c.id())
}

// cancelWaiter keeps the primary from spending a wake-up on a call that no longer waits.
func (s *session) cancelWaiter(id uint64) {
	if l := s.client.primaryLink(); l != nil && l.session == s {
		l.sender.cancelled = append(l.sender.cancelled, id)
		l.sender.flush()
	}
}

// Sleep blocks until a notice arrives, a notice may have been lost, the deadline passes, the Client
// is closed, or ctx or interrupt is done. interrupt may be nil.
func (z *Sleeper) Sleep(ctx context.Context, deadline time.Time, interrupt <-chan struct{}) {
	s := z.session
	timer := time.NewTimer(time.Until(deadline))
	defer timer.Stop()
	select {
	case <-z.woken:
		return
	case <-timer.C:
	case <-ctx.Done():
	case <-interrupt:
	case <-s.client.ctx.Done():
	}
	s.client.mu.Lock()
	defer s.client.mu.Unlock()
	delete(s.sleepers, z.id)
	s.cancelWaiter(z.id)
}

// wake handles a notice. It can precede the call's reply, which travels in an RPC.
//
// The notice says that a call whose handler has returned RetryOnChange should run again. c.woken
// keeps a call that has no reply yet from sleeping.
func (s *session) wake(id uint64) {
	if z := s.sleepers[id]; z != nil {
		close(z.woken)
		delete(s.sleepers, id)
	} else if c := s.callOf(id); c != nil {
		c.woken = true
	}
}

// wakeAll is called when notices may have been lost. The primary keeps waiters only as long as the
// stream on which they would be notified.
func (s *session) wakeAll() {
	for id := range s.sleepers {
		s.wake(id)
	}
	for c := range s.inFlight {
		c.woken = true
	}
}
