package member

import (
	"cmp"
	"context"
	"crypto/subtle"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// This file has the life of a session at a replica (R11): it is opened, its source is welcomed,
// parts, says goodbye, or is expired. What its streams carry is in attach.go.

// Attachment begins a source's stream, whose first message was its hello. cut ends the stream.
func (m *Member) Attachment(hello *pb.Hello, cut context.CancelCauseFunc) (*Attachment, error) {
	if g := hello.GetGroup(); g != 0 && g != m.group {
		return nil, status.Errorf(codes.FailedPrecondition,
			"understudy: the source is attached to group %x, this is a replica of group %x", g, m.group)
	}
	m.broughtBy(hello)
	var expired orderstate.Nonce
	copy(expired[:], hello.GetExpiredNonce())
	return &Attachment{
		m: m, nonce: orderstate.Nonce(hello.GetNonce()), speaksIn: hello.GetSourceEpoch(), protocol: hello.GetProtocol(),
		session: orderstate.Session(hello.GetSession()), expired: expired,
		out: newOutbox[pb.AttachResponse](&m.Memory.Queues, cut), told: orderstate.Epoch(hello.GetToldEpoch()),
		unreachablePrimary: hello.GetUnreachablePrimary(),
	}, nil
}

// Attach binds a stream to its session: it opens one (R11), or finds the one that the source names,
// and then welcomes the source. A session that nobody opened is refused. Whatever comes of it, the
// stream is detached at its end.
func (a *Attachment) Attach(ctx context.Context) error {
	m, ss := a.m, &a.m.sources
	m.mu.Lock()
	defer m.mu.Unlock()
	ss.attached[a] = struct{}{}
	if m.suspicion != nil && a.unreachablePrimary != 0 {
		signal(m.suspicion.confirmed)
	}
	if n := len(ss.attached) - len(ss.bySession); n > maxSessions && !ss.knows(a.nonce) {
		return status.Errorf(codes.ResourceExhausted,
			"understudy: %d streams wait for their sessions here, at most %d may: try again later", n, maxSessions)
	}
	opens, began := false, m.Clock()
	defer func() {
		if opens {
			<-ss.openings
		}
	}()
	for {
		s, known := m.role.history().Opened(a.nonce)
		l := m.ordering()
		switch {
		case known && a.session != 0 && a.session != s:
			return status.Errorf(codes.PermissionDenied, "understudy: session %d belongs to another source", a.session)
		case known:
			resumed := a.session != 0
			a.session = s
			return ss.welcome(ctx, a, resumed)
		// who leads knows all
		case a.session != 0 && (m.role.history().Last() >= orderstate.OrderNum(a.session) || l != nil):
			why := errSessionLost("understudy: session %d is unknown: it was never opened, or it expired", a.session)
			return &DismissedError{why, &pb.AttachResponse{Welcome: ss.greets(a, ss.m.seal.Token(a.session, a.nonce))}}
		// some at once: whoever waits for the stable point costs the others something
		case a.session == 0 && l != nil && !opens:
			m.mu.Unlock()
			select {
			case ss.openings <- struct{}{}:
				opens = true
			case <-ctx.Done():
			case <-m.ctx.Done():
			}
			m.mu.Lock()
			if !opens {
				return cmp.Or(context.Cause(ctx), context.Cause(m.ctx))
			}
			continue
		case a.session == 0 && l != nil:
			if err := l.Roster.checkOpen(); err != nil {
				return err
			}
			if err := ss.awaitRoom(ctx, l); err != nil {
				return err
			}
			m.mu.Unlock()
			_, err := l.ownTurn(ctx, func(at int64) (orderstate.OrderInfo, bool) {
				if l.primary.History().OpenSessions() >= maxSessions {
					return orderstate.OrderInfo{}, false
				}
				o, v, _ := l.primary.Open(a.nonce, m.seal.DigestOpening(a.nonce), nil, at)
				if v != orderstate.Fresh {
					return o, false
				}
				m.own(o)
				ss.opened(a.nonce)
				ss.absent[o.Session] = m.Clock() // until its source is welcomed, which may be gone
				l.Roster.sendOwn(o)
				return o, false
			})
			m.mu.Lock()
			if err != nil && m.leading() != nil {
				return err
			}
			continue
		}
		if m.Clock()-began > reconcileTimeout { // else who waits for what never comes would keep others out
			return status.Error(codes.Unavailable, "understudy: the session isn't known here yet: attach again")
		}
		if err := ss.comes(ctx, a.nonce); err != nil {
			return err
		}
	}
}

// awaitRoom waits while the group has as many sessions as it may have, and refuses when that
// lasts. Those that have had no stream for longest end meanwhile (Overdue).
func (ss *sources) awaitRoom(ctx context.Context, l *Leading) error {
	room := func() bool { return l.over() || l.primary.History().OpenSessions() < maxSessions }
	if room() {
		return nil
	}
	l.crowded++
	waiting, cancel := context.WithTimeout(ctx, reconcileTimeout)
	defer cancel()
	err := ss.m.awaitProgress(waiting, room)
	l.crowded--
	if err != nil && ctx.Err() == nil && waiting.Err() != nil {
		return status.Errorf(codes.ResourceExhausted,
			"understudy: the group has %d sessions, one for each ClientConn, and may have no more: close some, or "+
				"share them", maxSessions)
	}
	return err
}

// welcome tells the source that its session is known here. The primary does so only when every
// in-sync backup knows it (R11).
func (ss *sources) welcome(ctx context.Context, a *Attachment, resumed bool) error {
	err := ss.m.awaitProgress(ctx, func() bool {
		switch role := ss.m.role.(type) {
		case *following, *TakingOver:
			return true
		case *Leading:
			return role.gate &&
				(role.primary.Stable() >= orderstate.OrderNum(a.session) || resumed && role.isEstablished(a.session))
		}
		return false
	})
	if err != nil {
		return err
	}
	if !ss.m.role.history().Known(a.session) {
		return errSessionLost("understudy: session %d expired before its source was welcomed", a.session)
	}
	token := ss.token(a.session, a.nonce)
	if err := ss.known[a.session].hears(a); err != nil {
		return err
	}
	if old := ss.bySession[a.session]; old != nil && old != a {
		old.out.cut(status.Error(codes.Aborted, "understudy: the session was attached by another stream"))
		if f := ss.m.following(); f != nil {
			f.cantHear(a.session)
		}
	}
	ss.bySession[a.session] = a
	delete(ss.absent, a.session)
	a.bound = true
	welcome := ss.greets(a, token)
	if f := ss.m.following(); f != nil {
		a.acknowledge(f.backup)
	}
	out := a.out.say()
	out.Welcome, out.Mark = welcome, ss.m.sealedMark()
	a.token, out.TakesCalls = welcome.Token, a.tells()
	return nil
}

// hears lets a stream speak for its session, unless the session is a group's, and its primary of a
// later epoch has spoken (N3).
func (s *knownSession) hears(a *Attachment) error {
	if a.speaksIn < s.speaksIn {
		return status.Error(codes.FailedPrecondition,
			"understudy: the source is a group, and another of its replicas leads by now")
	}
	s.speaksIn = a.speaksIn
	return nil
}

// greets is what the source of a session is told first.
func (ss *sources) greets(a *Attachment, token uint64) *pb.Welcome {
	welcome := &pb.Welcome{
		Protocol: ss.m.protocol(), Session: uint64(a.session), Group: ss.m.group, Replica: ss.m.Self.Name,
		Incarnation: ss.m.Self.Incarnation,
		Level:       pb.Level(ss.m.level() + 1),
		Token:       token, Metadata: ss.m.Metadata, MaxRequest: uint64(ss.m.MaxRequest),
		MaxWaiting: uint64(ss.m.Memory.Fair()), PassesOn: true,
		Primary: newEpochToProto(ss.m.role.epoch(), ss.m.leader, ss.m.fence),
	}
	switch role := ss.m.role.(type) {
	case *Leading:
		welcome.EpochStart, welcome.RequiredSet = a.starts(role.start), role.required()
		welcome.Expired = ss.expired.byNonce[a.expired]
	case *following:
		welcome.EpochStart = a.starts(role.start)
	}
	return welcome
}

// token is what the requests of a session that is open here must carry. It is made once, so that no
// call pays for it.
func (ss *sources) token(s orderstate.Session, n orderstate.Nonce) uint64 {
	of := ss.known[s]
	if of == nil {
		of = &knownSession{token: ss.m.seal.Token(s, n)}
		ss.known[s] = of
	}
	return of.token
}

// owns checks that a request is of the source to which its session belongs: anyone can guess the
// session's number. One whose session isn't open is left to Judge.
func (ss *sources) owns(h *wire.Header) error {
	nonce, open := ss.m.role.history().Nonce(h.Session)
	switch {
	case !open && ss.m.leading() != nil:
		return nil
	case !open: // whoever was told of it has it from one that every in-sync replica knows
		return ErrNotPrimary
	}
	if d := h.Token ^ ss.token(h.Session, nonce); subtle.ConstantTimeEq(int32(d), 0)&subtle.ConstantTimeEq(int32(d>>32),
		0) == 0 {
		return errAnothers(h.Session)
	}
	return nil
}

// Detach notes that a stream has ended.
func (a *Attachment) Detach() {
	m, ss := a.m, &a.m.sources
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(ss.attached, a)
	a.gone = true
	ss.partial -= a.partial
	a.partial = 0
	m.sources.counts()
	a.out.drop()
	if l := m.leading(); l != nil {
		delete(l.asking, a)
	}
	if !a.bound || ss.bySession[a.session] != a {
		return
	}
	delete(ss.bySession, a.session)
	ss.absent[a.session] = m.Clock()
	switch role := m.role.(type) {
	case *Leading:
		role.Roster.pushSession(a.session) // R4
	case *following:
		role.cantHear(a.session)
	case *TakingOver:
		m.after(moved{rare: true}) // it waits less long for a session without a stream
	}
}

// Goodbye ends the session of a source that has closed its connection in an orderly way, so that no
// takeover waits for it. Anyone but the primary only loses the stream.
func (a *Attachment) Goodbye(ctx context.Context) {
	m, ss := a.m, &a.m.sources
	m.mu.Lock()
	l := m.leading()
	m.mu.Unlock()
	if l == nil { // then the session expires by its time-out
		return
	}
	_, _ = l.ownTurn(ctx, func(at int64) (orderstate.OrderInfo, bool) {
		o, v, _ := l.primary.Expire(a.session, at)
		if v == orderstate.Fresh {
			delete(ss.bySession, a.session)
			m.own(o)
		}
		return o, true
	})
}
