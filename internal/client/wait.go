package client

import "time"

// This file has the slow paths of a call: holding a reply, and backing off before a retry.

// askAfter is how long a reply has waited under R1 when this source asks.
const askAfter = 5 * time.Millisecond

// holds notes that the call holds a reply, about which examine decides later.
func (k *call) holds() {
	if k.wake == nil {
		k.wake = make(chan struct{}, 1)
	}
	k.session.waiting = append(k.session.waiting, k)
}

// examine decides about the replies that wait.
func (s *session) examine() {
	if len(s.waiting) == 0 {
		return
	}
	now := s.of.elapsed()
	kept := s.waiting[:0]
	for _, k := range s.waiting {
		if k.verdict = k.decide(now); k.verdict == verdictWait {
			kept = append(kept, k)
			continue
		}
		notify(k.wake)
	}
	clear(s.waiting[len(kept):])
	s.waiting = kept
}

// await holds a reply until there is a verdict (R1, R1b), or the call ends.
func (k *call) await() verdict {
	timer := time.NewTimer(askAfter)
	defer timer.Stop()
	for {
		late, over := false, false
		select {
		case <-k.wake:
		case <-timer.C:
			late = true
			timer.Reset(askEvery)
		case <-k.ctx.Done():
			over = true
		case <-k.session.of.ctx.Done():
			over = true
		}
		if v := k.look(late, over); v != verdictWait {
			return v
		}
	}
}

// look says what became of the reply that is held. late: ask for what it waits for.
func (k *call) look(late, over bool) verdict {
	s := k.session
	s.of.mu.Lock()
	defer s.of.mu.Unlock()
	if k.verdict == verdictWait {
		now := s.of.elapsed()
		switch k.verdict = k.decide(now); {
		case k.verdict != verdictWait:
		case over:
			k.verdict = verdictEnded
		default:
			if late {
				s.ask(k.reply.header.OrderNum, now)
			}
			return verdictWait
		}
		k.dropWaiting()
	}
	if k.verdict == verdictAccept {
		k.accepts()
	}
	return k.verdict
}

// pause waits until another attempt may do better: at once in another epoch, else after a change,
// or a while.
func (k *call) pause(b *Pauses) verdict {
	src := k.session.of
	v, changed := k.mayRetry()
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
	case <-k.ctx.Done():
		return verdictEnded
	case <-src.ctx.Done():
		return verdictEnded
	}
	return verdictRetry
}

// mayRetry says whether there may be another attempt: at once, or after what it returns.
func (k *call) mayRetry() (v verdict, after <-chan struct{}) {
	s := k.session
	src := s.of
	src.mu.Lock()
	defer src.mu.Unlock()
	switch {
	case s.over != nil && !k.maybe && (isUnknownSession(s.over) || k.OneWay != nil):
		return verdictMove, nil
	case s.over != nil:
		k.reply = reply{err: endOf(s.number, s.over)}
		return verdictUnknown, nil
	}
	if down := src.unavailable(); down != nil && !k.maybe && k.OneWay == nil {
		k.reply = reply{err: down}
		return verdictRefused, nil
	}
	if k.stream != nil && k.reads() && !k.stream.reopens() {
		k.reply = reply{err: errCantGoOn(k.Method)}
		return verdictUnknown, nil
	}
	if !src.primary.IsZero() && s.source.Epoch() != k.try.epoch {
		return verdictRetry, nil
	}
	return verdictRetry, src.changed
}

// suspected holds a call back with which two primaries have died, until it is alone.
func (k *call) suspected() verdict {
	src := k.session.of
	for {
		src.mu.Lock()
		v := k.suspect()
		changed := src.changed
		src.mu.Unlock()
		if v != verdictWait {
			return v
		}
		select {
		case <-changed:
		case <-k.ctx.Done():
		case <-src.ctx.Done():
		}
		if k.ctx.Err() != nil || src.ctx.Err() != nil {
			return verdictEnded
		}
	}
}
