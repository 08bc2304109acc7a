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

// beginSleep is called when the handler has returned understudy.RetryOnChange. The primary has then
// queued the call as a waiter, and sends a notice when its rows change. beginSleep sets c.Sleeper,
// on which the caller waits for that notice before it repeats the call.
func (c *call) beginSleep(timeout time.Duration) {
	s := c.session

	// Waiting writes are served in arrival order. Each repeat carries the call's first orderNum,
	// its rank, so that it keeps its position. If the key has moved to a group with a shorter log,
	// that group's lower number replaces it.
	at := c.reply.header.OrderNum
	isLowest := c.rank == 0 || at < c.rank
	if !c.ReadOnly && isLowest {
		c.rank = at
	}

	// MayWait is false for a nested or one-way call, and once the handler's timeout has passed.
	if c.MayWait {
		c.Sleeper = &Sleeper{timeout, s, c.id(), make(chan struct{})}
	}
	switch {
	case c.MayWait && !c.woken:
		s.sleepers[c.id()] = c.Sleeper
		c.startKeepalive() // detects a dead connection, on which no notice would arrive
		return
	case c.MayWait:
		// c.woken is set: the notice has arrived before this reply, or may have been lost with a
		// stream. The caller must repeat the call at once.
		close(c.Sleeper.woken)
	}

	// The call will not wait, so the primary should wake another one in its place.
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
