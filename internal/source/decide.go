package source

import (
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

// decide is R1, R1b, R9 and R10 for the reply that the call holds.
func (k *call) decide(now time.Duration) verdict {
	h, s := k.reply.header, k.session
	// R10. An interceptor's own answer, which had no turn, has no authority either.
	left := time.Duration(h.AuthorityUs) * time.Microsecond
	if k.reply.ticked {
		left -= left / driftPart // it counts from a tick (S11)
	}
	if (left > 0 || h.OrderNum > 0) && now-k.reply.sent >= left {
		s.of.counts.expired.Add(1)
		return verdictRetry
	}
	switch s.source.Accept(orderstate.Reply{
		Epoch: h.SourceEpoch, OrderNum: h.OrderNum, Number: h.RequiredSet, Stable: k.isStable(),
	}) {
	case orderstate.Accept:
		if uint64(s.source.Epoch()) >= s.of.group.minEpoch {
			return verdictAccept
		}
	case orderstate.Drop:
		s.of.counts.fenced.Add(1)
		return verdictRetry
	}
	if s.over != nil { // nothing more will be learnt on this session
		k.reply = reply{err: endOf(s.number, s.over)}
		return verdictUnknown
	}
	return verdictWait
}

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
