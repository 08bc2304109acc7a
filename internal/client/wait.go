package client

import "time"

// This file has the slow paths of a call: holding a reply, and backing off before a retry.

// askAfter is how long a reply has waited under R1 when this source asks.
const orderRequestDelay = 5 * time.Millisecond

// holds notes that the call holds a reply, about which examine decides later.
func (c *call) hold() {
	if c.wake == nil {
		c.wake = make(chan struct{}, 1)
	}
	c.session.waiting = append(c.session.waiting, c)
}

// examine decides about the replies that wait.
func (s *session) recheckHeld() {
	if len(s.waiting) == 0 {
		return
	}
	now := s.client.elapsed()
	remaining := s.waiting[:0]
	for _, c := range s.waiting {
		if c.verdict = c.decide(now); c.verdict == verdictWait {
			remaining = append(remaining, c)
			continue
		}
		notify(c.wake)
	}
	clear(s.waiting[len(remaining):])
	s.waiting = remaining
}

// await holds a reply until there is a verdict (R1, R1b), or the call ends.
func (c *call) await() verdict {
	timer := time.NewTimer(orderRequestDelay)
	defer timer.Stop()
	for {
		late, canceled := false, false
		select {
		case <-c.wake:
		case <-timer.C:
			late = true
			timer.Reset(orderRequestInterval)
		case <-c.ctx.Done():
			canceled = true
		case <-c.session.client.ctx.Done():
			canceled = true
		}
		if v := c.recheck(late, canceled); v != verdictWait {
			return v
		}
	}
}

// look says what became of the reply that is held. late: ask for what it waits for.
func (c *call) recheck(late, canceled bool) verdict {
	s := c.session
	s.client.mu.Lock()
	defer s.client.mu.Unlock()
	if c.verdict == verdictWait {
		now := s.client.elapsed()
		switch c.verdict = c.decide(now); {
		case c.verdict != verdictWait:
		case canceled:
			c.verdict = verdictCanceled
		default:
			if late {
				s.requestOrder(c.reply.header.OrderNum, now)
			}
			return verdictWait
		}
		c.dropWaiting()
	}
	if c.verdict == verdictAccept {
		c.accept()
	}
	return c.verdict
}

// pause waits until another attempt may do better: at once in another epoch, else after a change,
// or a while.
func (c *call) backOff(b *Backoff) verdict {
	cl := c.session.client
	v, changed := c.mayRetry()
	switch {
	case v != verdictRetry:
		return v
	case changed == nil:
		b.Reset()
		return verdictRetry
	}
	timer := time.NewTimer(b.Next())
	defer timer.Stop()
	select {
	case <-changed:
		b.Reset()
	case <-timer.C:
	case <-c.ctx.Done():
		return verdictCanceled
	case <-cl.ctx.Done():
		return verdictCanceled
	}
	return verdictRetry
}

// mayRetry says whether there may be another attempt: at once, or after what it returns.
func (c *call) mayRetry() (v verdict, after <-chan struct{}) {
	s := c.session
	cl := s.client
	cl.mu.Lock()
	defer cl.mu.Unlock()
	switch {
	case s.endErr != nil && !c.maybeExecuted && (isUnknownSession(s.endErr) || c.OneWay != nil):
		return verdictNewSession, nil
	case s.endErr != nil:
		c.reply = reply{err: sessionError(s.number, s.endErr)}
		return verdictUnknown, nil
	}
	if down := cl.checkAvailable(); down != nil && !c.maybeExecuted && c.OneWay == nil {
		c.reply = reply{err: down}
		return verdictRejected, nil
	}
	if c.stream != nil && c.isReadOnly() && !c.stream.canResume() {
		c.reply = reply{err: errNotResumable(c.Method)}
		return verdictUnknown, nil
	}
	if !cl.primary.IsZero() && s.order.Epoch() != c.attempt.epoch {
		return verdictRetry, nil
	}
	return verdictRetry, cl.changed
}

// suspected holds a call back with which two primaries have died, until it is alone.
func (c *call) awaitIsolation() verdict {
	cl := c.session.client
	for {
		cl.mu.Lock()
		v := c.checkPoison()
		changed := cl.changed
		cl.mu.Unlock()
		if v != verdictWait {
			return v
		}
		select {
		case <-changed:
		case <-c.ctx.Done():
		case <-cl.ctx.Done():
		}
		if c.ctx.Err() != nil || cl.ctx.Err() != nil {
			return verdictCanceled
		}
	}
}
