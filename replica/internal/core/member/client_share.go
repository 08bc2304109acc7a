package member

import (
	"log/slog"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// This file charges requests and sessions to their users; see package admission.
//
// A request is admitted before the server's interceptors have verified its principal. Until then it
// is charged to its session, unless the same principal was the last to be verified there.

const (
	// maxFreeInput is the size up to which a stream's input is always admitted. Such an input may
	// acknowledge outputs, and the stream's window bounds their total.
	maxFreeInput = 1 << 10
	// lockNodeBytes is the memory of a node in the tree of locks, which has one for each segment of
	// a key. admission.Overhead covers the first freeLockNodes.
	lockNodeBytes = 192
	freeLockNodes = 8
)

// ownAccount returns the account for the anonymous and the unverified calls of a session.
func (cl *clients) ownAccount(s orderstate.Session) *admission.Account {
	return cl.m.Executor.Ledger.AccountOf("", uint64(s), nil)
}

// connectionAccount returns the account for an anonymous or unverified read or stream. Stock
// clients share a forwarding session, so one of them could otherwise use up the share of all.
func (cl *clients) connectionAccount(info *sessionInfo, connection uint32) *admission.Account {
	if !info.forwarding || connection == 0 {
		return info.own
	}
	return cl.m.Executor.Ledger.Account(admission.ForwardedUser(connection))
}

// admit charges a request to its user, or returns an error if it exceeds the user's share. info is
// nil if the session is unknown.
func (cl *clients) admit(r *Request, info *sessionInfo, claimed string) (err error) {
	a := r.account.Load()
	if a == nil {
		a = cl.accountOf(r, info, claimed)
		r.account.Store(a)
	}

	// A second charge would reject a call that has just been admitted as its user's last to fit.
	if r.isChargedAtEntry(info, claimed) {
		r.bytes = 0
	}

	if !r.MidStream {
		err = cl.admitCall(r, a)
	} else if r.bytes > maxFreeInput {
		err = a.AdmitInput(int(r.bytes))
	}
	if err == nil {
		r.acquire()
	}
	return err
}

// isChargedAtEntry reports whether r is a unary call that this replica has forwarded to itself, and
// has therefore charged to its user already. info may be nil.
func (r *Request) isChargedAtEntry(info *sessionInfo, claimed string) bool {
	if info == nil || !info.local || r.streaming || r.MidStream {
		return false
	}

	// The entry replica charges an unverified read only to its connection. Its principal could hold
	// a share for each connection, unless the read is charged here too.
	mayBeUnverified := r.SeqNum == 0 && claimed == ""
	return !mayBeUnverified
}

// admitCall checks a's share, if necessary after freeing the replies that r acknowledges.
func (cl *clients) admitCall(r *Request, a *admission.Account) error {
	if a.Usage().Fits(int(r.bytes)) {
		return nil
	}
	if cl.m.Executor.Stream(r.MessageID) != nil { // the client must resume it to read, which frees memory
		return a.AdmitInput(int(r.bytes))
	}
	cl.m.Executor.DiscardReplies(r.Session, r.AnsweredUpTo, nil)
	if r.streaming {
		return a.AdmitOpen(int(r.bytes))
	}
	return a.Admit(int(r.bytes))
}

// accountOf returns the account to which the memory of request r is charged when it is admitted.
// info describes its session, and info.own is the session's own account. claimed is the principal
// that the request names, or "".
//
// The claim is not verified yet. If it were trusted, a caller could use up the memory of another
// principal by naming it.
func (cl *clients) accountOf(r *Request, info *sessionInfo, claimed string) *admission.Account {
	switch {
	case info == nil: // the session is unknown, so the request is about to be rejected
		return cl.ownAccount(0)
	case claimed == "" && r.SeqNum == 0, claimed == "" && r.streaming:
		// A read or a stream. Stock clients share their entry replica's session, so each of their
		// connections gets an account; one of them could otherwise use up the memory of all.
		return cl.connectionAccount(info, r.connection)
	case claimed == "":
		// A unary write. Its logged request names no connection, so the replicas charge its stored
		// reply to the session, and admission must check that account. The entry replica has
		// already charged a stock client's write to its connection.
		return info.own
	case info.verified != nil && info.verified.User.Name == claimed:
		// The session has proved this identity in an earlier call.
		return info.verified
	case info.forwarding:
		// The entry replica has verified the principal.
		return cl.verify(r.Session, claimed)
	default:
		// The session pays until Request.Verified moves the charge.
		return info.own
	}
}

// acquire charges the request without checking the share. It is idempotent.
func (r *Request) acquire() {
	if !r.charged {
		r.charged = true
		r.account.Load().Calls.Add(int(r.bytes))
	}
}

// free undoes acquire. It is idempotent.
func (r *Request) free() {
	if r.charged {
		r.charged = false
		r.account.Load().Calls.Add(-int(r.bytes))
	}
}

// Verified charges the request to its principal, which the server has verified and may be empty. It
// rejects a new request that exceeds the principal's share.
func (r *Request) Verified(principal string, isNew bool) error {
	if r.account.Load().Principal() == principal {
		return nil
	}

	m := r.primary.m
	m.mu.Lock()
	defer m.mu.Unlock()
	a := m.clients.verify(r.Session, principal)
	charged := r.charged
	r.free()
	r.account.Store(a)

	// Never reject a request that is ordered: its client would conclude that it had no effect.
	if isNew && r.stage == requestPending {
		if err := m.clients.admitCall(r, a); err != nil {
			return err
		}
	}
	if charged {
		r.acquire()
	}
	return nil
}

// chargeKeys adds the nodes that keys need in the tree of locks to the request's charge.
func (r *Request) chargeKeys(keys []string) error {
	nodes := len(keys)
	for _, key := range keys {
		nodes += strings.Count(key, "/")
	}
	if nodes <= freeLockNodes {
		return nil
	}
	r.primary.m.mu.Lock()
	defer r.primary.m.mu.Unlock()

	// A request that was ordered, dropped or freed meanwhile needs no further charge.
	if r.stage != requestPending || !r.charged {
		return nil
	}
	if err := r.account.Load().Admit(nodes * lockNodeBytes); err != nil {
		return err
	}
	r.free()
	r.bytes += uint32(nodes * lockNodeBytes)
	r.acquire()
	return nil
}

// loggedRequest is the charge for a request in the log.
type loggedRequest struct {
	orderNum orderstate.OrderNum
	charge   admission.Charge
}

// chargeLog charges the request of entry k to a until freeLog. It skips a short log, for which
// no call waits.
func (cl *clients) chargeLog(a *admission.Account, k orderstate.OrderNum, size int) {
	if memory := cl.m.Memory; memory.Log.Bytes()+size > memory.UnattributedLimit() {
		r := loggedRequest{orderNum: k}
		r.charge.Set(&a.Log, size)
		cl.logged = append(cl.logged, r)
	}
}

// freeLog frees the charges for the entries up to k.
func (cl *clients) freeLog(k orderstate.OrderNum) {
	for len(cl.logged) > 0 && cl.logged[0].orderNum <= k {
		cl.logged[0].charge.Free()
		cl.logged = cl.logged[1:]
	}
}

// verify is called once the server has verified that a call of session s comes from principal. It
// returns the account to which that principal's memory is charged.
//
// It also decides which account pays for the memory of the session itself (info.payer). At first
// that is the client's host. An account that exceeds its limit can lose its sessions, so a
// principal pays only for a session that no other principal has used.
func (cl *clients) verify(s orderstate.Session, principal string) *admission.Account {
	ledger := cl.m.Executor.Ledger
	info := cl.known[s]
	if info == nil { // it has expired
		return ledger.AccountOf(principal, uint64(s), nil)
	}

	a := ledger.AccountOf(principal, uint64(s), info.verified)
	if info.verified != nil && info.verified != a {
		info.shared = true
	}
	info.verified = a

	switch {
	case info.payer == nil || info.forwarding:
		// No stream has attached the session yet, so there is no charge to move. Or it belongs to
		// an entry replica, and not to the stock clients whose calls it carries.
	case info.shared && info.payer != info.host:
		// A second principal has appeared, so the first stops paying.
		cl.setPayer(s, info, info.host)
	case !info.shared && info.payer == info.host && a.Usage().Fits(info.bytes):
		// The session's only principal has room, so it takes over the charge from the host.
		cl.setPayer(s, info, a)
	}
	return a
}

// admit charges a stream to its host. It rejects one that exceeds the host's share, unless the
// group has already admitted its session.
func (cs *SessionStream) admit() error {
	a := cs.m.Executor.Ledger.Account(cs.host)
	if !cs.nonce.IsForwarding() && !cs.m.clients.hasSession(cs.nonce) {
		if err := a.AdmitOpen(cs.bytes); err != nil {
			return err
		}
	}
	cs.charge.Set(&a.Sessions, cs.bytes)
	return nil
}

// chargeSession makes session s take over the charge of its stream. The charge lasts until the
// session expires, so that a client gains nothing by reconnecting.
func (cl *clients) chargeSession(s orderstate.Session, cs *SessionStream) {
	cs.charge.Free()
	info := cl.info(s, cs.nonce)
	payer := info.payer
	info.bytes = cs.bytes
	info.local = cs.Local

	// A new session is charged to the client's host. One that reconnects keeps its account.
	if payer == nil {
		info.host = cl.m.Executor.Ledger.Account(cs.host)
		payer = info.host
	}
	cl.setPayer(s, info, payer)
}

// setPayer charges the memory of session s to account a, in place of any previous account.
func (cl *clients) setPayer(s orderstate.Session, info *sessionInfo, a *admission.Account) {
	info.discharge()
	info.payer = a
	info.charge.Set(&a.Sessions, info.bytes)
	if cs := cl.bySession[s]; cs != nil {
		cs.out.setAccount(&info.reader().Queues)
	}

	// Let the accounts end the session to reclaim memory. An entry replica's session is exempt,
	// because it carries the calls of many stock clients.
	if !info.forwarding {
		end := func() int { return cl.reclaimSession(s, info) }
		info.frees = []func(){a.RegisterSession(end), info.own.RegisterSession(end)}
	}
}

// reader returns the account that pays for the session's send queue.
func (s *sessionInfo) reader() *admission.Account {
	if s.payer != nil && s.payer.User.Kind == admission.Principal {
		return s.payer
	}
	return s.own
}

// discharge undoes setPayer. s may be nil.
func (s *sessionInfo) discharge() {
	if s == nil {
		return
	}
	s.charge.Free()
	s.frames.Free()
	for _, free := range s.frees {
		free()
	}
}

// backlogLimit returns how many bytes the stream's send queue may hold: what the other queues of
// its user leave.
func (cs *SessionStream) backlogLimit() int {
	info := cs.m.clients.known[cs.session]
	if info == nil {
		info = &sessionInfo{own: cs.m.clients.ownAccount(cs.session)}
	}
	a := info.reader()
	return max(a.BacklogLimit()-max(a.Queues.Bytes()-cs.out.size, 0), admission.Overhead)
}

// reclaimSession is called repeatedly while memory is short and the account that pays for session s
// exceeds its share. It makes the primary expire the session, and returns how many bytes that will
// free.
//
// The session's calls would end with Unknown. So the first call only sets a deadline,
// info.reclaimAt, until which the client can free memory by reading and acknowledging its replies.
func (cl *clients) reclaimSession(s orderstate.Session, info *sessionInfo) (freed int) {
	pr := cl.m.servingPrimary()
	cs := cl.bySession[s]
	if pr == nil {
		return 0
	}

	switch now, grace := cl.m.runTime(), cl.m.Timeouts().ClientAck(); {
	case info.reclaimAt == 0 || now > info.reclaimAt+2*grace:
		// There is no deadline yet, or it passed long ago and belongs to an earlier shortage.
		info.reclaimAt = now + grace
	case now >= info.reclaimAt:
		pr.overShare[s] = true // expires the session, and keeps its client from reconnecting
		if cs != nil {
			cs.out.cancel(executor.ErrOverShare)
		}
	}

	// Report the bytes even before the deadline, or the caller would end further sessions to free
	// the same amount.
	freed = info.bytes + cl.m.Executor.ReplyBytes(s)
	if cs != nil {
		freed += cs.out.size
	}
	return freed
}

// isOverdue reports whether a session that has been disconnected for d must expire. That happens
// early if its user's sessions leave little of the share for new ones.
func (pr *Primary) isOverdue(s orderstate.Session, d time.Duration) bool {
	// overShare marks the sessions that must expire at once to free memory. Any other client gets
	// at least the ClientAck timeout to reconnect.
	if t := pr.m.Timeouts(); d > t.Session() || pr.overShare[s] {
		return true
	} else if d <= t.ClientAck() {
		return false
	}
	info := pr.m.clients.known[s]
	return info != nil && info.payer != nil && info.payer.Sessions.Bytes() > info.payer.Usage().SessionLimit()
}

// ReclaimEarly reclaims without waiting for the next periodic round. It is the OnGrowth of the
// ledger, so no stream may call Holding.Add while it holds mu.
func (m *State) ReclaimEarly() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.reclaim()
}

// reportNegativeAccount logs an error if the replica has freed memory that it had not charged.
func (m *State) reportNegativeAccount() {
	if name := m.Memory.TakeNegative(); name != "" {
		m.logThrottled(slog.LevelError, "a memory account was negative; report this bug", "account", name)
	}
}

// reclaim ends streams and sessions of the largest users if others need their memory.
func (m *State) reclaim() {
	m.clients.hasFrameCharges = false
	for s, info := range m.clients.known { // a passive backup executes no expiry, and a failover can lose a session
		if m.clients.bySession[s] == nil && !m.role.history().Known(s) {
			m.forgetSession(s)
		} else if info.frames.Bytes() > 0 {
			m.clients.chargeFrames(s, info, m.role.history().Usage(s).WaitingBytes)
		}
	}
	if b, n := m.Executor.Ledger.Reclaim(); n > 0 {
		m.logThrottled(slog.LevelWarn, "ending streams or sessions of a user that exceeds its share of memory",
			"kind", b.User.Kind.String(), "user", b.User.Name, "bytes", b.Bytes, "count", n)
	}
}
