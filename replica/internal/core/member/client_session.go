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
	"github.com/understudy-rpc/understudy/replica/internal/admission"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// NewSessionStream returns the state for a session stream whose first message was hello. The
// stream comes from host, and holds the given bytes.
func (m *State) NewSessionStream(
	hello *pb.Hello, host admission.User, bytes int, cancelStream context.CancelCauseFunc,
) (*SessionStream, error) {
	if g := hello.GetGroup(); g != 0 && g != m.group {
		return nil, status.Errorf(codes.FailedPrecondition,
			"understudy: client is attached to group %x, but this replica belongs to group %x", g, m.group)
	}
	m.observeClientStoreVersion(hello)
	var expired orderstate.Nonce
	copy(expired[:], hello.GetExpiredNonce())
	return &SessionStream{
		m: m, nonce: orderstate.Nonce(hello.GetNonce()), callerEpoch: hello.GetSourceEpoch(),
		protocol: hello.GetClientProtocol(), host: host, bytes: bytes, staysDetached: hello.GetStaysDetached(),
		session: orderstate.Session(hello.GetSession()), expired: expired,
		out:                newSendQueue[pb.AttachResponse](&m.Memory.Queues, cancelStream),
		knownEpoch:         orderstate.Epoch(hello.GetKnownEpoch()),
		unreachablePrimary: hello.GetUnreachablePrimary(),
	}, nil
}

// Attach is called when a client opens its session stream to this replica. It binds the stream to
// the client's session, and queues the Welcome message that confirms it. The primary opens a new
// session with a log entry; any other replica waits for that entry. Detach must follow, even after
// an error.
func (cs *SessionStream) Attach(ctx context.Context) error {
	m := cs.m
	cl := &cs.m.clients
	m.mu.Lock()
	defer m.mu.Unlock()

	// The client's first message may name a primary that it cannot reach (otherwise 0). If this
	// backup suspects the primary too, wake it: the report may allow it to campaign.
	cl.attached[cs] = struct{}{}
	cs.recordUnreachable(cs.unreachablePrimary)
	if m.suspicion != nil && cs.unreachablePrimary != 0 {
		signal(m.suspicion.confirmed)
	}
	if err := cs.admit(); err != nil {
		return err
	}

	opening := false // this stream holds a slot in cl.openings
	began := m.Clock()
	defer func() {
		if opening {
			<-cl.openings
		}
	}()

	// The client's secret nonce identifies the session. cs.session is the number that it claims, or
	// 0 if it wants a new session. Each wait unlocks mu, so the loop then looks again.
	for {
		s, known := m.role.history().Opened(cs.nonce)
		pr := m.servingPrimary()
		// A session's number is that of its opening entry, and a serving primary has all entries.
		wouldKnow := pr != nil || m.role.history().Last() >= orderstate.OrderNum(cs.session)

		switch {
		case known && cs.session != 0 && cs.session != s:
			return status.Errorf(codes.PermissionDenied, "understudy: session %d belongs to another client", cs.session)
		case known:
			resumed := cs.session != 0
			cs.session = s
			return cl.welcome(ctx, cs, resumed)
		case cs.session != 0 && wouldKnow:
			// This replica has the entry that would have opened the session, so waiting would not
			// help. Still send a Welcome: it names the start of the epoch, from which the client
			// can tell whether its session has expired or a failover has lost its writes.
			cause := errSessionLost("understudy: session %d is unknown: it was never opened, or it expired", cs.session)
			return &UnknownSessionError{cause,
				&pb.AttachResponse{Welcome: cl.newWelcome(cs, cl.m.seal.Token(cs.session, cs.nonce))}}
		// Limit concurrent session opens: each waits for replication, which slows down other calls.
		case cs.session == 0 && pr != nil && !opening:
			m.mu.Unlock()
			select {
			case cl.openings <- struct{}{}:
				opening = true
			case <-ctx.Done():
			case <-m.ctx.Done():
			}
			m.mu.Lock()
			if !opening {
				return cmp.Or(context.Cause(ctx), context.Cause(m.ctx))
			}
			continue
		case cs.session == 0 && pr != nil:
			// Order the entry that opens the session. The next iteration finds it.
			if err := pr.Backups.checkOpen(); err != nil {
				return err
			}

			m.mu.Unlock()
			t := m.Executor.NewOpenTurn(cs.nonce)
			err := pr.controlTurn(ctx, t, func(at int64) (orderstate.OrderInfo, bool) {
				o, v, _ := pr.state.Open(cs.nonce, m.seal.DigestOpening(cs.nonce), nil, at)
				if v != orderstate.Fresh { // another stream of the client was first
					return orderstate.OrderInfo{}, false
				}
				cl.chargeSession(o.Session, cs)
				cl.notifyOpened(cs.nonce)
				cl.absent[o.Session] = m.runTime() // expires if the client has already disconnected
				pr.Backups.sendControl(o)
				return o, false
			})
			m.mu.Lock()
			if err != nil && m.primary() != nil { // otherwise the next primary may open it
				return err
			}
			continue
		}

		// This replica must wait for a primary to open the session. If it has no primary, and a
		// fault that needs an operator, tell a new client the cause at once, rather than let it
		// time out.
		if err := m.faultError(); err != nil && cs.session == 0 && !m.upstream.isConnected() {
			return err
		}
		if m.Clock()-began > cs.m.Timeouts().Reconcile() { // the session may never be opened
			return cmp.Or(m.faultError(),
				status.Error(codes.Unavailable, "understudy: this replica does not know the session yet"))
		}
		if err := cl.awaitSession(ctx, cs.nonce); err != nil {
			return err
		}
	}
}

// welcome is the last step of Attach. It makes cs the stream of its open session, and queues the
// Welcome message, after which the client may send calls. resumed means that the client is
// reconnecting to a session that it already had.
//
// The primary first waits until the entry that opened the session is stable, so that no takeover
// can overlook the client (the session tracking rule). That entry's order number is the session's
// number.
func (cl *clients) welcome(ctx context.Context, cs *SessionStream, resumed bool) error {
	var fault error // why this primary cannot serve without an operator
	err := cl.m.awaitReplication(ctx, func() bool {
		switch role := cl.m.role.(type) {
		case *backup, *Takeover:
			return true
		case *Primary:
			fault = cl.m.faultError()
			if fault != nil {
				return true
			}
			if !role.serving {
				return false
			}

			// Do not wait again for a session that an earlier primary has confirmed. While a failed
			// member is retained, its entry may not become stable in this epoch, and the client
			// would be locked out.
			if resumed && role.isEstablished(cs.session) {
				return true
			}
			return role.state.Stable() >= orderstate.OrderNum(cs.session)
		}
		return false
	})
	err = cmp.Or(err, fault)
	if err != nil {
		return err
	}

	// The session may have expired during the wait. Or the primary may be about to expire it for
	// holding too much memory (overShare), which the client must not escape by reconnecting.
	if !cl.m.role.history().Known(cs.session) {
		return errSessionLost("understudy: session %d expired before it was established", cs.session)
	}
	if pr := cl.m.primary(); pr != nil && pr.overShare[cs.session] {
		return executor.ErrOverShare
	}

	token := cl.token(cs.session, cs.nonce)

	// If the client is itself a replicated group, reject a stream from its deposed primary.
	if err := cl.known[cs.session].fenceCaller(cs); err != nil {
		return err
	}

	// The client has reconnected before its old stream was seen to fail. That stream may have lost
	// requests, so the session stays detached until the client has resent them and acknowledged the
	// epoch.
	if old := cl.bySession[cs.session]; old != nil && old != cs {
		old.out.cancel(status.Error(codes.Aborted,
			"understudy: the session was attached by another stream, which replaces this one"))
		if bk := cl.m.backup(); bk != nil {
			bk.detach(cs.session)
		}
	}

	cl.bind(cs)
	cl.chargeSession(cs.session, cs)
	delete(cl.absent, cs.session)
	cs.bound = true
	cs.activeAt = cl.m.Clock()

	// A backup repeats its acknowledgement, for which calls at Stable may still be waiting.
	welcome := cl.newWelcome(cs, token)
	if bk := cl.m.backup(); bk != nil {
		cs.acknowledge(bk.state)
	}
	out := cs.out.enqueue()
	out.Welcome = welcome
	out.StoreVersion = cl.m.sealedStoreVersion()
	cs.token = welcome.Token
	if pr := cl.m.primary(); pr != nil {
		pr.updateMode(cs.activeAt)
		cs.announceRelay(pr)
	}
	return nil
}

// bind makes cs the stream of its session, in place of any other.
func (cl *clients) bind(cs *SessionStream) {
	cl.unbind(cs.session)
	cl.bySession[cs.session] = cs
	cl.known[cs.session].staysDetached = cs.staysDetached

	// Index the sessions of entry replicas, and of clients that are themselves groups.
	switch {
	case cs.nonce.IsForwarding():
		cl.forwarding[cs.session] = struct{}{}
	case cs.isCallingGroup():
		cl.calling[cs.session] = struct{}{}
	}
}

// unbind records that a session has no stream.
func (cl *clients) unbind(s orderstate.Session) {
	delete(cl.bySession, s)
	delete(cl.forwarding, s)
	delete(cl.calling, s)
}

// logAttrs identifies a session's client in a log record, as far as this replica knows it.
func (cl *clients) logAttrs(s orderstate.Session) []any {
	host := "unknown" // the client has never connected to this process
	if info := cl.known[s]; info != nil && info.host != nil {
		host = info.host.User.Name
	}
	return []any{"session", uint64(s), "connected", cl.bySession[s] != nil, "host", host,
		"calling_group", cl.isCallingGroup(s)}
}

// fenceCaller rejects a deposed primary of a calling group (the group session rule).
func (s *sessionInfo) fenceCaller(cs *SessionStream) error {
	if cs.callerEpoch < s.callerEpoch {
		return status.Error(codes.FailedPrecondition,
			"understudy: the calling replica is no longer the primary of its group")
	}
	if cs.callerEpoch > s.callerEpoch { // the new primary resends the calls that its predecessor has abandoned
		s.settled = nil
	}
	s.callerEpoch = cs.callerEpoch
	return nil
}

// newWelcome builds the first response on a session stream.
func (cl *clients) newWelcome(cs *SessionStream, token uint64) *pb.Welcome {
	welcome := &pb.Welcome{
		ClientProtocol: cl.m.clientProtocol(), Session: uint64(cs.session), Group: cl.m.group, Replica: cl.m.Self.Name,
		Incarnation: cl.m.Self.Incarnation,
		Level:       pb.Level(cl.m.level()),
		Token:       token, Metadata: cl.m.embeddedKeys(), MaxRequest: uint64(cl.m.MaxRequest),
		MaxWaiting: uint64(cl.m.Memory.RetryBufferLimit()), Methods: cl.m.Release.GetMethods(),
		Primary: newEpochToProto(cl.m.role.epoch(), cl.m.knownPrimary, cl.m.electedAt),

		AcceptsCredentials: true,
	}
	switch role := cl.m.role.(type) {
	case *Primary:
		welcome.EpochStart = cs.filterStarts(role.start)
		welcome.RequiredSet = role.required()
		welcome.Expired = cl.m.Executor.ExpiredSession(cs.expired)
	case *backup:
		welcome.EpochStart = cs.filterStarts(role.start)
	}
	return welcome
}

// token returns the token that authenticates an open session's requests. It is cached.
func (cl *clients) token(s orderstate.Session, n orderstate.Nonce) uint64 { return cl.info(s, n).token }

// info returns the local state of an open session, and creates it if necessary.
func (cl *clients) info(s orderstate.Session, n orderstate.Nonce) *sessionInfo {
	info := cl.known[s]
	if info == nil {
		info = &sessionInfo{token: cl.m.seal.Token(s, n), forwarding: n.IsForwarding(), own: cl.ownAccount(s)}
		cl.known[s] = info
	}
	return info
}

// checkToken verifies that a request comes from the session's owner, because session numbers are
// guessable. The primary rejects unknown sessions later, in classify.
func (cl *clients) checkToken(h *wire.Header) error {
	nonce, open := cl.m.role.history().Nonce(h.Session)
	switch {
	case !open && cl.m.primary() != nil:
		return nil
	case !open: // reject at once: an in-sync replica would know the session if it had been confirmed to a client
		return ErrNotPrimary
	}

	// Compare both halves in constant time, so that the timing reveals nothing about the token.
	if d := h.Token ^ cl.token(h.Session, nonce); subtle.ConstantTimeEq(int32(d), 0)&subtle.ConstantTimeEq(int32(d>>32),
		0) == 0 {
		if cl.m.primary() == nil { // the takeover may still replace the session's entry
			return errWrongToken(h.Session, pb.RejectReason_REJECT_REASON_NOT_PRIMARY)
		}
		return errWrongToken(h.Session, pb.RejectReason_REJECT_REASON_UNKNOWN_SESSION)
	}
	return nil
}

// Detach unregisters a client's session stream after it has ended. The session stays open, so that
// the client can reconnect until it times out.
func (cs *SessionStream) Detach() {
	m := cs.m
	cl := &cs.m.clients
	m.mu.Lock()
	defer m.mu.Unlock()

	// Free what the stream holds. sendHeld drops the held replies of a closed stream.
	delete(cl.attached, cs)
	delete(cl.blocked, cs)
	delete(cl.uninformed, cs)
	cs.closed = true
	cs.charge.Free()
	cs.waiters.Close()
	m.sendHeld()
	cl.partial -= cs.partial
	cs.partial = 0
	m.clients.updateBudget()
	cs.out.drop()
	cs.replies.small = nil
	cs.replies.large = nil
	cs.replies.size = 0
	if pr := m.primary(); pr != nil {
		delete(pr.stableWaiters, cs)
		delete(pr.Backups.quorumWaiters, cs)
	}

	// The session is not affected if this stream never had it, or a newer stream has taken it over.
	if !cs.bound || cl.bySession[cs.session] != cs {
		return
	}

	cl.unbind(cs.session)
	cl.absent[cs.session] = m.runTime() // starts the session's timeout

	switch role := m.role.(type) {
	case *Primary:
		// The client may have failed before its requests reached the backups.
		role.Backups.pushSession(cs.session)
	case *backup:
		// A takeover by this backup could no longer ask the client for its entries. Ask the primary
		// to hold the client's replies until this backup has them.
		role.detach(cs.session)
	case *Takeover:
		m.notify(changes{state: true}) // the takeover has a shorter timeout for disconnected clients
	}
}

// CloseSession ends the session of a client that has closed gracefully, so that no takeover waits
// for it. It waits briefly for the backups to acknowledge the expiry, because until then their
// pre-vote needs this client as a witness. It has no effect on a backup.
func (cs *SessionStream) CloseSession(ctx context.Context) {
	m := cs.m
	cl := &cs.m.clients
	m.mu.Lock()
	pr := m.primary()
	m.mu.Unlock()
	if pr == nil { // the session will time out
		return
	}

	// An expiry locks no keys, so the streams that have keys must be aborted first.
	for _, id := range m.Executor.KeyedStreams(cs.session) {
		pr.Reaper.abortKeyed(ctx, id, orderstate.CallerGone)
	}

	var last orderstate.OrderNum
	t := m.Executor.NewControlTurn(orderstate.Expire)
	_ = pr.controlTurn(ctx, t, func(at int64) (orderstate.OrderInfo, bool) {
		pr.Backups.pushSession(cs.session) // the client will not resend its requests
		if !pr.mayExpire(cs.session) {
			return orderstate.OrderInfo{}, true // the session will time out
		}
		o, v, _ := pr.state.Expire(cs.session, at)
		if v == orderstate.Fresh {
			cl.unbind(cs.session)
		}
		last = pr.state.Last()
		return o, true
	})

	ctx, cancel := context.WithTimeout(ctx, cs.m.Timeouts().Step())
	defer cancel()
	m.mu.Lock()
	defer m.mu.Unlock()
	_ = m.awaitProgress(ctx, func() bool { return pr.isOver() || pr.state.Stable() >= last })
}
