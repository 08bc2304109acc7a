package client

import (
	"context"
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// This file follows one unary call from top to bottom:
//
//	Call → begin → prepare → carrier.roundTrip → decide → return, or retry
//
// A streaming call takes the same path; its round trip lasts as long as its RPC.

// An Attempt carries a request to a replica.
type Attempt interface {
	// Invoke makes one attempt, and returns when it has ended, or ctx has. There is one at a time,
	// and each may have to carry the request again.
	Invoke(ctx context.Context, replica string, h wire.Header) Arrival
}

// Call makes one call: FIG. 8 on the way out, FIG. 9 on the way back. It returns nil when the last
// attempt's response is to be handed over; else that attempt's error, if it is the outcome, an
// *Error, or ErrClosed. The message mustn't change, even later: it may have to be sent again.
func (src *Source) Call(ctx context.Context, r *Request, a Attempt) error {
	var first prepared
	for reads := r.ReadOnly; ; {
		k, err := src.begin(ctx, r, reads, &first)
		if err != nil {
			return err
		}
		switch v, err := k.run(a, &first); v {
		case verdictMove:
			if src.speaksIn != 0 {
				return errUnheard
			}
		case verdictOrder:
			reads = false
		default:
			if !r.survivesRecovery(err) {
				return err
			}
			r.Again = r.SeqNum != 0 && k.maybe
		}
	}
}

// begin waits for an open session with room for the call, enqueues its frame for every replica but
// the primary, and prepares the first attempt. In that order, seqNums leave on every stream.
//
// A read-only call has no seqNum, and nobody but the primary sees it.
func (src *Source) begin(ctx context.Context, r *Request, reads bool, first *prepared) (*call, error) {
	var p place
	if o := r.OneWay; o != nil && o.predecessorTried != nil {
		<-o.predecessorTried
	}
	for {
		k, until, err := src.enter(ctx, r, reads, &p, first)
		if r.OneWay != nil {
			r.OneWay.markTried()
		}
		if k != nil || err != nil {
			return k, err
		}
		r.notifyQueued()
		if err := src.awaitEntrance(ctx, until, r.Again); err != nil {
			src.giveUp(&p)
			return nil, err
		}
	}
}

// enter begins the call if it can begin now.
func (src *Source) enter(ctx context.Context, r *Request, reads bool, p *place, first *prepared) (
	k *call, until entrance, err error,
) {
	src.mu.Lock()
	defer src.mu.Unlock()
	s := p.session
	if s == nil || s.over != nil {
		s = src.session
		switch {
		case r.Nested:
			until, err = src.admitNested(len(r.Message))
		case r.OneWay == nil:
			until, err = src.admit(len(r.Message), r.Again)
		case src.oneWay.mayEnter(r.OneWay, s):
			until, err = src.admitOneWay(len(r.Message))
		default:
			return nil, entrance{opens: r.OneWay.wake}, nil
		}
		if err == nil && r.SeqNum != 0 && s.nonce != r.In.Nonce {
			if err = errUnheard; r.Again {
				err = errDisowned(r.In.Number)
			}
		}
		if err != nil || !s.isOpen() {
			return nil, until, err
		}
	}
	if r.stream != nil && len(s.calls.open)+len(s.calls.reads) >= wire.MaxStreams {
		return nil, until, errTooMany()
	}
	who := entrantCall
	if reads {
		who = entrantRead
	}
	if until = p.enter(s, len(r.Message), who); until.full {
		return nil, until, nil
	}
	p.leave()
	if r.SeqNum != 0 && r.SeqNum < s.frames.next() {
		return nil, until, errorf(Broken, "understudy: call %d of the group's session was made before", r.SeqNum)
	}
	k = s.newCall(ctx, r, reads)
	if r.OneWay != nil {
		src.oneWay.bind(k)
	}
	k.prepare(first, true)
	return k, until, nil
}

// A carrier takes one attempt to the primary and brings back the reply.
type carrier interface {
	// roundTrip blocks until the attempt ends and returns its verdict. The caller must not hold the
	// lock. p is passed by value so that it stays off the heap.
	roundTrip(k *call, a Attempt, p prepared) verdict
}

type (
	rpc struct{} // carries an attempt as an RPC of its own
	mux struct{} // multiplexes an attempt on the session's stream
)

// prepared is an attempt whose carrier has been chosen.
type prepared struct {
	carrier carrier // nil if there is no primary or the session has ended

	// Set for rpc only.
	ctx     context.Context
	replica string
	header  wire.Header
}

// prepare chooses the carrier of the next attempt. Only the first attempt can be multiplexed,
// because the session's stream sends each frame once, in seqNum order.
func (k *call) prepare(p *prepared, first bool) {
	src := k.session.of
	switch l := src.toPrimary(); {
	case first && k.canMultiplex(l):
		p.carrier = mux{}
		k.prepareMux(l)
	case k.session.over == nil && !src.primary.IsZero():
		p.carrier = rpc{}
		k.prepareRPC(p)
	default:
		p.carrier = nil
	}
}

// canMultiplex reports whether the call can use l, the link to the primary, which may be nil.
func (k *call) canMultiplex(l *Link) bool {
	return k.Shares != nil && !k.reads() && len(k.Message) <= wire.MaxInMessage && len(k.session.suspects) == 0 &&
		l != nil && l.session == k.session && l.takesCalls && l.sender.answer == 0 && l.cursor.isFlushed()
}

// prepareMux queues the call's frame on l.
func (k *call) prepareMux(l *Link) {
	if deadline, ok := k.ctx.Deadline(); ok {
		k.retained.frame.TimeoutUs = uint64(max(time.Until(deadline)/time.Microsecond, 1))
	}
	k.retained.frame.After = k.predecessor()
	k.try = try{epoch: k.session.source.Epoch(), link: l}
	k.wake = make(chan struct{}, 1)
	k.attempted()
	l.sender.hurry()
}

// prepareRPC builds the context and the header of an attempt that is its own RPC (FIG. 8).
func (k *call) prepareRPC(p *prepared) {
	s := k.session
	src := s.of
	p.ctx, k.try.cancel = context.WithCancel(k.ctx)
	p.replica = src.primary.Name
	k.try.epoch, k.try.cut = s.source.Epoch(), false
	k.attempted()
	p.header = wire.Header{
		Session: orderstate.Session(s.number), SeqNum: orderstate.SeqNum(k.seqNum), DestEpoch: k.try.epoch,
		Outstanding: orderstate.SeqNum(k.outstanding), Level: k.level, Token: s.token,
		After: wire.Distance(k.predecessor()),
	}
	if src.speaksIn == 0 { // else the next process in this session may hold less (N3)
		held := s.source.HeldUpTo()
		p.header.HeldUpTo, p.header.DestOrderInfo = held, s.envelopes(held)
	}
	p.header.PassOn = s.frames.isRelayed(k.seqNum)
	if k.stream != nil {
		p.header.Streamed = &wire.Streamed{Part: pb.Part_PART_OPEN, Accepted: k.stream.heard}
	}
}

// run makes attempts, of which the first is prepared, until one decides. verdictMove and
// verdictOrder say that nothing was executed, nor will be, and that the call is to be made on
// another session, or as one that is ordered; any other verdict that the call has ended.
func (k *call) run(a Attempt, p *prepared) (v verdict, err error) {
	returned := false
	defer func() { // code of the user's may panic in Invoke, and a caller's caller recover
		if !returned {
			k.abandon()
		}
	}()
	v, err = k.attempts(a, p)
	returned = true
	return v, err
}

// attempts is the retry loop.
func (k *call) attempts(a Attempt, p *prepared) (verdict, error) {
	src := k.session.of
	pause := Pauses{Base: 5 * time.Millisecond, Max: 100 * time.Millisecond, spread: spread(k.session.nonce, k.seqNum)}
	for made := 0; ; k.next(p) {
		v := verdictRetry
		if p.carrier != nil {
			if made++; made > 1 {
				src.Counts.Reissued.Add(1)
			}
			v = p.carrier.roundTrip(k, a, *p)
		} else {
			k.notifyQueued()
		}
		if v == verdictWait {
			v = k.await()
		}
		held := false // a call that has waited for its predecessors needs no further backoff
		if v == verdictRetry && k.OneWay != nil {
			v, held = k.awaitWindow()
		}
		if v == verdictRetry && !k.try.fetch && !held {
			v = k.pause(&pause)
		}
		if v == verdictRetry && len(k.deaths) > 1 {
			v = k.suspected()
		}
		if v == verdictUnknown && k.OneWay != nil {
			v = k.resolveExpired()
		}
		switch v {
		case verdictRetry:
		case verdictMove, verdictOrder:
			k.end(endRefused)
			return v, nil
		case verdictAccept:
			return v, k.reply.err
		case verdictRefused:
			k.end(endRefused)
			return v, k.reply.err
		case verdictUnknown:
			k.end(endAbandoned)
			return v, k.reply.err
		case verdictEnded:
			k.end(endAbandoned)
			if src.ctx.Err() != nil {
				return v, ErrClosed
			}
			return v, errEnded(k.maybe, src.why())
		}
	}
}

// next prepares another attempt.
func (k *call) next(p *prepared) {
	k.session.of.mu.Lock()
	defer k.session.of.mu.Unlock()
	k.prepare(p, false)
}

// roundTrip waits for Link.answered, which processes the replies of a batch under one lock.
func (mux) roundTrip(k *call, _ Attempt, _ prepared) verdict {
	s := k.session
	k.notifyQueued()
	select {
	case <-k.wake:
		if k.handed {
			return verdictAccept
		}
	case <-k.ctx.Done():
	case <-s.of.ctx.Done():
	}
	s.of.mu.Lock()
	defer s.of.mu.Unlock()
	switch l := k.try.link; {
	case k.handed:
		return verdictAccept
	case l != nil: // nothing has come
		if s.withdraw(k); l.hasSent(k) {
			l.sender.cancelled = append(l.sender.cancelled, k.seqNum)
			l.sender.notify()
		}
		return verdictEnded
	case k.verdict == verdictAccept: // it was held
		k.accepts()
	}
	return k.verdict
}

func (rpc) roundTrip(k *call, a Attempt, p prepared) verdict {
	sent := k.session.of.elapsed()
	return k.arrived(a.Invoke(p.ctx, p.replica, p.header), sent, p.replica)
}

// arrived is FIG. 9, whether or not the reply will be accepted, and then the first judgement of it.
func (k *call) arrived(a Arrival, sent time.Duration, from string) verdict {
	s := k.session
	src := s.of
	src.mu.Lock()
	defer src.mu.Unlock()
	k.try.cancel()
	k.try.cancel = nil
	if a.Bad == nil && a.Header != nil {
		for _, run := range a.Header.SourceOrderInfo {
			if a.Bad == nil {
				a.Bad = s.announce(run)
			}
		}
	}
	if a.Bad != nil {
		src.Counts.Malformed.Add(1)
		src.log.Error("a reply's header is malformed", "method", k.Method, "replica", from, "err", a.Bad)
		a.Header = nil
	}
	if h := a.Header; h != nil {
		s.source.LearnStable(h.SourceEpoch, h.Stable)
		s.learned()
	}
	k.reply = reply{header: a.Header, err: a.Err, sent: sent, size: a.Size}
	if k.stream != nil {
		k.stream.carrier = nil
		if a.Header != nil && a.Header.OrderNum > 0 {
			k.reply.sent, k.reply.ticked = src.ticks.when(a.Header.Tick), true
		}
	}
	return k.apply(k.judge(&a))
}

// decide is R1, R1b, R9 and R10 for the reply that the call holds.
func (k *call) decide(now time.Duration) verdict {
	h, s := k.reply.header, k.session
	// R10. An interceptor's own answer, which had no turn, has no authority either.
	left := time.Duration(h.AuthorityUs) * time.Microsecond
	if k.reply.ticked {
		left -= left / driftPart // it counts from a tick (S11)
	}
	if (left > 0 || h.OrderNum > 0) && now-k.reply.sent >= left {
		s.of.Counts.Expired.Add(1)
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
		s.of.Counts.Fenced.Add(1)
		return verdictRetry
	}
	if s.over != nil { // nothing more will be learnt on this session
		k.reply = reply{err: endOf(s.number, s.over)}
		return verdictUnknown
	}
	return verdictWait
}

// apply records v, accepts or holds the reply accordingly, and returns v.
func (k *call) apply(v verdict) verdict {
	switch k.verdict = v; v {
	case verdictAccept:
		k.accepts()
	case verdictWait:
		k.holds()
	}
	return v
}

// accepts hands over what the call holds: its reply, or something that a streaming call has said.
func (k *call) accepts() {
	if k.stream == nil || !k.stream.hears(k.reply.header) {
		k.leave(endAccepted)
	}
}

// end ends the call with another verdict than verdictAccept.
func (k *call) end(how ending) {
	k.session.of.mu.Lock()
	defer k.session.of.mu.Unlock()
	k.leave(how)
}

// abandon ends a call whose goroutine doesn't come back.
func (k *call) abandon() {
	k.session.of.mu.Lock()
	defer k.session.of.mu.Unlock()
	k.stop()
	k.dropWaiting()
	k.leave(endAbandoned)
}
