package client

import (
	"context"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// This file has how calls enter a session that has room for few.

// place is a call's, in the line of a session that had no room; the zero value is none.
type place struct {
	session *session
	turn    chan struct{} // has room for one: it is first, or may enter now
}

// entrance is what a call waits for that can't begin yet: any of these.
type entrance struct {
	refused <-chan struct{} // the primary has too few replicas to open the session

	opens, changed <-chan struct{}
	after          time.Duration // 0: no time brings it
	full           bool          // it has a session, and no room there
}

// admit says whether a request of so many bytes may be issued at all, and what it waits for while
// no session is open. One that was maybe made before waits for a group that is down, too: nobody
// can say that it isn't executed.
func (src *Source) admit(size int, maybe bool) (until entrance, err error) {
	s := src.session
	if err, src.loss = src.loss, nil; err != nil {
		return until, err
	}
	if err = src.unavailable(); err != nil && (!maybe || src.group.over != nil) {
		return until, err
	}
	if !s.isOpen() {
		return entrance{opens: s.begun, changed: src.changed, refused: s.openRefused}, src.refused()
	}
	return until, src.checkSize(size)
}

// checkSize rejects a request that is known to exceed the primary's limit.
func (src *Source) checkSize(size int) error {
	if size <= wire.MaxInMessage { // enough for any primary
		return nil
	}
	if l := src.toPrimary(); l != nil && l.peer.most > 0 && uint64(size) > l.peer.most {
		return errTooLarge(size, l.peer.most)
	}
	return nil
}

// enter says what a call of so many bytes waits for, in its place in the line, while there is no
// room for it, or others came before.
func (p *place) enter(s *session, size int, who entrant) (until entrance) {
	passes := who == entrantRead || who == entrantSuspect
	if p.session != s {
		if (passes || len(s.line) == 0) && s.takes(size, who) {
			return until
		}
		p.leave()
		*p = place{s, make(chan struct{}, 1)}
		s.line = append(s.line, p.turn)
	}
	if (passes || s.line[0] == p.turn) && s.takes(size, who) {
		return until
	}
	until = entrance{opens: p.turn, changed: s.ended, full: true}
	if s.line[0] == p.turn && who != entrantRead && s.frames.full(size) {
		s.askPrimary(&pb.WaitingFor{Epoch: uint64(s.source.Epoch()), Stable: true})
		until.after = askEvery
	}
	return until
}

// leave takes the call out of the line, where the next one may have room.
func (p *place) leave() {
	if s := p.session; s != nil {
		s.line = slices.DeleteFunc(s.line, func(other chan struct{}) bool { return other == p.turn })
		s.makeRoom()
	}
}

// newCall begins a call in a session that has room.
func (s *session) newCall(ctx context.Context, r *Request, reads bool) *call {
	k := &call{Request: r, ctx: ctx, session: s, maybe: r.Again}
	if r.SeqNum > 0 {
		s.frames.skipTo(r.SeqNum)
	}
	if r.Level > s.of.level {
		k.level = r.Level
	}
	if keys := s.of.keys; len(keys) > 0 && !r.prefixed {
		r.prefixed = true
		if b := s.of.prefix(ctx, keys); len(b) > 0 {
			r.Message = append(b, r.Message...)
		}
	}
	switch {
	case reads && k.stream != nil:
		k.stream.begins(k)
		return k
	case reads:
		s.reads[k] = struct{}{}
		return k
	}
	k.retained = k.enqueue(r.Method, r.Message)
	k.seqNum, k.outstanding = k.retained.frame.SeqNum, k.retained.frame.Outstanding
	if k.stream != nil {
		k.stream.begins(k)
	}
	return k
}

// enqueue gives a message of the call its seqNum, and its frame to every replica but the primary,
// unless that is to pass it on.
func (k *call) enqueue(method string, message []byte) *retained {
	s := k.session
	passOn := k.chooseRelay(len(message))
	r := s.frames.add(&pb.Frame{Group: s.of.group.id, Session: s.number, Method: method, Message: message,
		Level: k.level, PassOn: passOn}, k)
	if !passOn {
		s.fanOut(r.frame.SeqNum, k.isStable())
	}
	return r
}

// awaitEntrance waits. It fails when the call ends first, which maybe was made before.
func (src *Source) awaitEntrance(ctx context.Context, until entrance, maybe bool) error {
	var after <-chan time.Time
	if until.after > 0 {
		after = time.After(until.after)
	}
	select {
	case <-until.opens:
	case <-until.changed:
	case <-until.refused:
		if !maybe {
			return errorf(Down, "understudy: nothing was sent: %s", src.why())
		}
	case <-after:
	case <-src.ctx.Done():
		return ErrClosed
	case <-ctx.Done():
		why := "too much is outstanding on the connection, or a call that may end its replica is alone there"
		if !until.full {
			why = src.why()
		}
		return errEnded(maybe, why)
	}
	return nil
}

// why is problem, for a call that ends.
func (src *Source) why() string {
	src.mu.Lock()
	defer src.mu.Unlock()
	return src.problem()
}

// giveUp is for a call that doesn't begin.
func (src *Source) giveUp(p *place) {
	src.mu.Lock()
	defer src.mu.Unlock()
	p.leave()
}
