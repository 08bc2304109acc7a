// Package replies implements the reply log: the replicated table that keeps each reply until its
// client acknowledges it, so that a retried call is answered without running again. Package
// orderstate tracks which requests have been ordered.
//
// # Terms
//
//   - The low-water mark, answeredUpTo, is the seqNum up to which a client needs no reply. It is
//     part of each request, so all replicas compact the log at the same entry.
//   - A client also reports its completed calls outside the order, which frees their replies
//     sooner. It will not retry those.
//   - A tombstone records that a request was executed, without the reply's contents.
//   - A placeholder stands for the reply of a parked turn, which waits for a side effect.
//   - A retryable reply reports a temporary failure that was rolled back, so the caller may send
//     the request again as a new call.
package replies

import (
	"bytes"
	"context"
	"sync"

	spb "google.golang.org/genproto/googleapis/rpc/status"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// Log holds the replies of all sessions. It is safe for concurrent use.
type Log struct {
	ledger *admission.Ledger // constant

	mu       sync.Mutex // guards the fields below
	sessions map[orderstate.Session]*sessionReplies
	waiting  map[orderstate.MessageID]*waiters
	expired  expiredSessions
	freed    chan struct{} // closed when replies are dropped; nil if there are no waiters
	closed   bool
}

// waiters stands for the calls of Await that wait for one reply.
type waiters struct {
	logged chan struct{} // closed when the reply is logged or the log is closed
	count  int           // guarded by Log.mu
}

// sessionReplies is one session's part of the reply log.
type sessionReplies struct {
	nonce       orderstate.Nonce
	replies     map[orderstate.SeqNum]*Reply
	compactedTo orderstate.SeqNum  // replies up to here have been removed
	account     *admission.Account // of the last reply, or nil
	completed   completedSet
	retryable   int  // the number of replies with Retryable
	hasStreams  bool // the session has sent stream messages, which have no replies
	sweepCredit int  // in bytes; see TryDiscard
}

// completedSet is the set of calls that a client has reported as completed.
type completedSet struct {
	upTo  orderstate.SeqNum
	from  orderstate.SeqNum // bit i of above stands for call from+1+i
	above []byte
}

func (c *completedSet) has(q orderstate.SeqNum) bool {
	if q <= c.upTo {
		return true
	}
	i := q - c.from - 1
	return q > c.from && i/8 < orderstate.SeqNum(len(c.above)) && c.above[i/8]>>(i%8)&1 != 0
}

// update records a client's report, whose form Log.Discard describes. It returns false, and changes
// nothing, if the report is outdated.
func (c *completedSet) update(upTo orderstate.SeqNum, above []byte) bool {
	if upTo < c.upTo {
		return false
	}

	// If the report has no bitmap, keep the previous one, and the number from which its bits count.
	c.upTo = upTo
	if above != nil {
		c.from = upTo
		c.above = above
	}
	return true
}

// NewLog returns an empty log that charges each reply to its caller.
func NewLog(ledger *admission.Ledger) *Log {
	return &Log{ledger: ledger, sessions: map[orderstate.Session]*sessionReplies{},
		waiting: map[orderstate.MessageID]*waiters{}}
}

// Put stores r as the reply to the executed request id, for retries. It also removes the session's
// replies up to answeredUpTo, which the client no longer needs. principal is the caller's, and may
// be empty.
//
// r is nil for a stream message, which has no reply. While a turn is parked, waiting for a side
// effect, r is a placeholder, which a second Put replaces.
func (l *Log) Put(id orderstate.MessageID, principal string, answeredUpTo orderstate.SeqNum, r *Reply) {
	l.mu.Lock()
	defer l.mu.Unlock()

	s := l.sessions[id.Session]
	if s != nil && answeredUpTo > s.compactedTo {
		l.compact(s, answeredUpTo)
		l.notifyFreed()
	}

	switch {
	case s == nil:
		// The session expired while the call ran. Its client may return and ask for the outcome.
		if r != nil {
			l.expired.setOutcome(id, r)
		}
	case r == nil:
		// A checkpoint must not take the gaps in this session's replies for lost ones.
		s.hasStreams = true
	case id.SeqNum <= s.compactedTo:
	// The client abandoned the call while it ran, and will not ask for the reply.
	default:
		// Apart from placeholders, only the request that opens a stream gets a reply without
		// contents (Discarded). Mark it, so that store keeps it for a stream that reconnects.
		if r.Discarded && !r.parked {
			r.opening = true
		}
		s.account = l.ledger.AccountOf(principal, uint64(id.Session), s.account)
		l.store(s, id.SeqNum, r, s.account)
	}

	// Wake the callers of Await, unless the real reply has yet to follow.
	isPlaceholder := r != nil && r.parked
	if w, ok := l.waiting[id]; ok && !isPlaceholder {
		close(w.logged)
		delete(l.waiting, id)
	}
}

// Open adds a session without replies.
func (l *Log) Open(s orderstate.Session, nonce orderstate.Nonce) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.sessions[s] = &sessionReplies{nonce: nonce, replies: map[orderstate.SeqNum]*Reply{}}
}

// Expire replaces a session's replies with a record of their outcomes. running lists the calls that
// may have no reply yet.
func (l *Log) Expire(n orderstate.Session, running []orderstate.SeqNum) {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := l.sessions[n]
	if s == nil {
		return
	}

	l.expired.add(&pb.ExpiredSession{Session: uint64(n), Nonce: bytes.Clone(s.nonce[:]),
		AnsweredUpTo: uint64(max(s.compactedTo, s.completed.upTo))})

	// A running call counts as executed and failed until Put reports its result, so that the client
	// does not resend it.
	for _, q := range running {
		l.expired.setOutcome(orderstate.MessageID{Session: n, SeqNum: q}, Placeholder(0))
	}
	for q, r := range s.replies {
		l.expired.setOutcome(orderstate.MessageID{Session: n, SeqNum: q}, r)
		l.remove(s, q)
	}

	l.notifyFreed()
	delete(l.sessions, n)
}

// FirstRetryable looks for an earlier call of id's session that has failed temporarily and was
// rolled back. It returns the lowest order number of such a call after answeredUpTo, or 0.
//
// For example, a sender has the one-way calls 5 and 6 in flight, and 5 fails. The sender will
// repeat 5, so the executor must postpone 6, which would otherwise overtake it.
func (l *Log) FirstRetryable(id orderstate.MessageID, answeredUpTo orderstate.SeqNum) (k orderstate.OrderNum) {
	l.mu.Lock()
	defer l.mu.Unlock()

	s := l.sessions[id.Session]
	if s == nil || s.retryable == 0 { // the usual case needs no search
		return 0
	}

	for q, r := range s.replies {
		isEarlierCall := answeredUpTo < q && q < id.SeqNum // whose result the sender did not have yet
		isLowest := k == 0 || r.OrderNum < k
		if r.Retryable && isEarlierCall && isLowest {
			k = r.OrderNum
		}
	}
	return k
}

// store keeps r as the reply to call q of the session, and charges it to account. If the client has
// reported the call as completed, or memory is short, it keeps only a tombstone (Discarded). A
// retry that finds one is rejected as already answered.
func (l *Log) store(s *sessionReplies, q orderstate.SeqNum, r *Reply, account *admission.Account) {
	l.remove(s, q)

	// The client has completed all calls up to completed.upTo, so those need no tombstones. The
	// exception is a request that opened a stream: the stream may still be running, and looks for
	// that tombstone when it reconnects.
	if q <= s.completed.upTo && !r.opening {
		return
	}

	size := r.Size()
	mayBeRetried := !s.completed.has(q)
	switch {
	case r.Discarded: // r has no contents to drop
	case mayBeRetried && r.Moved:
	// Keep it even if memory is short. Only this reply lets the client send the call to the slot's
	// owner.
	case mayBeRetried && account.FitsReply(size): // the usual case: keep all of r
	case mayBeRetried && r.Retryable:
		// Memory is short, but the call has failed temporarily and was rolled back. Keep the code,
		// so that the caller still learns that it may send the call again.
		r = &Reply{OrderNum: r.OrderNum, Retryable: true, Status: &spb.Status{Code: r.Status.GetCode()}}
		size = replyOverhead
	default:
		r = Tombstone(r.OrderNum)
		size = replyOverhead
	}

	// A sweep stores tombstones again. If they earned credit, one sweep could pay for the next.
	if !r.Discarded {
		s.sweepCredit = min(s.sweepCredit+size, maxSweepCredit)
	}

	if r.Retryable {
		s.retryable++
	}
	r.size = size
	r.account = account
	s.replies[q] = r
	account.Replies.Add(r.size)
}

func (l *Log) remove(s *sessionReplies, q orderstate.SeqNum) {
	if r := s.replies[q]; r != nil {
		if r.Retryable {
			s.retryable--
		}
		r.account.Replies.Add(-r.size)
		delete(s.replies, q)
	}
}

// Discard frees the replies to the calls that the client of session n has reported as completed:
// those up to upTo, and upTo+1+i for each bit i that is set in above. The latter leave tombstones,
// which are replies without contents (Discarded).
//
// The report needs no log entry, because it affects neither the state nor duplicate detection.
func (l *Log) Discard(n orderstate.Session, upTo orderstate.SeqNum, above []byte) {
	l.mu.Lock()
	defer l.mu.Unlock()

	s := l.sessions[n]
	if s == nil || !s.completed.update(upTo, above) { // the session has expired, or the report is outdated
		return
	}
	l.sweep(s)
}

const (
	// sweepCost is the credit that TryDiscard spends, in bytes. A client reports once per MiB of
	// replies, so it does not run out.
	sweepCost = 256 << 10
	// maxSweepCredit keeps an old session from saving up for a long series of sweeps.
	maxSweepCredit = 256 * sweepCost
)

// TryDiscard is like Discard, but may be called as often as a client likes. It always records the
// report, so that a lagging backup spends no memory on completed calls. It frees the stored replies
// only if the session has credit, to which each stored reply adds its size.
func (l *Log) TryDiscard(n orderstate.Session, upTo orderstate.SeqNum, above []byte) {
	l.mu.Lock()
	defer l.mu.Unlock()

	s := l.sessions[n]
	if s == nil || !s.completed.update(upTo, above) {
		return
	}

	if s.sweepCredit >= sweepCost {
		s.sweepCredit -= sweepCost
		l.sweep(s)
	}
}

// sweep visits all of a session's replies, and frees those of completed calls.
func (l *Log) sweep(s *sessionReplies) {
	upTo := s.completed.upTo

	// Storing a reply again applies the new set: store drops the reply, or makes it a tombstone.
	for q, r := range s.replies {
		needsTombstone := q > upTo && !r.Discarded && s.completed.has(q)
		if q <= upTo || needsTombstone {
			l.store(s, q, r, r.account)
		}
	}
	l.notifyFreed()
}

// Bytes returns the size of a session's replies.
func (l *Log) Bytes(n orderstate.Session) (bytes int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if s := l.sessions[n]; s != nil {
		for _, r := range s.replies {
			bytes += r.size
		}
	}
	return bytes
}

// LastAccount returns the account of a session's latest reply, or nil.
func (l *Log) LastAccount(n orderstate.Session) *admission.Account {
	l.mu.Lock()
	defer l.mu.Unlock()
	if s := l.sessions[n]; s != nil {
		return s.account
	}
	return nil
}

// OverQuota reports whether the replies of a user exceed its admission.Account.BacklogLimit, and
// session n has any.
func (l *Log) OverQuota(n orderstate.Session, a *admission.Account) bool {
	if a.Replies.Bytes() <= a.BacklogLimit() {
		return false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.hasReplies(n)
}

func (l *Log) hasReplies(n orderstate.Session) bool {
	if s := l.sessions[n]; s != nil {
		for _, r := range s.replies {
			if !r.Discarded { // only the session's next call removes a tombstone
				return true
			}
		}
	}
	return false
}

// AwaitQuota delays a new request of session n while the unacknowledged replies of its user, a,
// exceed their limit, and the log is open. It returns false if ctx is done first.
func (l *Log) AwaitQuota(ctx context.Context, n orderstate.Session, a *admission.Account) bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	// The quota is the user's, but a session without replies does not wait: it has nothing that it
	// could acknowledge to free space.
	for !l.closed && l.hasReplies(n) && a.Replies.Bytes() > a.BacklogLimit() {
		if l.freed == nil { // the first waiter creates the channel, and notifyFreed closes it
			l.freed = make(chan struct{})
		}
		freed := l.freed

		l.mu.Unlock()
		select {
		case <-freed:
		case <-ctx.Done():
		}
		l.mu.Lock()
		if ctx.Err() != nil {
			return false
		}
	}
	return true
}

func (l *Log) notifyFreed() {
	if l.freed != nil {
		close(l.freed)
		l.freed = nil
	}
}

// compact removes the replies up to upTo. It iterates over the map or over the range of sequence
// numbers, whichever is smaller.
func (l *Log) compact(s *sessionReplies, upTo orderstate.SeqNum) {
	if upTo-s.compactedTo > orderstate.SeqNum(len(s.replies)) {
		for q := range s.replies {
			if q <= upTo {
				l.remove(s, q)
			}
		}
		s.compactedTo = upTo
	}
	for s.compactedTo < upTo {
		s.compactedTo++
		l.remove(s, s.compactedTo)
	}
}

// Await waits for the reply to id. It returns nil if ctx is done or the log is closed first.
//
// executed means that this replica has executed the request, so that a missing reply was dropped.
// The result is then a tombstone.
func (l *Log) Await(ctx context.Context, id orderstate.MessageID, executed bool) *Reply {
	reply, w := l.get(id, executed)
	if w != nil {
		select {
		case <-w.logged:
			reply, _ = l.get(id, true)
		case <-ctx.Done():
			l.stopWaiting(id, w)
		}
	}
	return reply
}

// stopWaiting removes one waiter from w. The last one removes the entry, because no Put follows if
// the reply has already been logged and dropped.
func (l *Log) stopWaiting(id orderstate.MessageID, w *waiters) {
	l.mu.Lock()
	defer l.mu.Unlock()
	w.count--
	if w.count == 0 && l.waiting[id] == w {
		delete(l.waiting, id)
	}
}

// get returns the reply to id or, if that is still to come, adds the caller to its waiters.
// executed means that this replica has executed the request's entry. A missing reply then yields a
// tombstone. A closed log returns nil, nil.
func (l *Log) get(id orderstate.MessageID, executed bool) (*Reply, *waiters) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return nil, nil
	}

	if s := l.sessions[id.Session]; s != nil {
		if r, ok := s.replies[id.SeqNum]; ok && r.parked {
			// r is only a placeholder. The handler waits for a side effect, so its reply is still
			// to come although its entry counts as executed.
			executed = false
		} else if ok {
			return r, nil
		}
	}

	// The reply was logged and has been dropped. No Put would end a wait for it.
	if executed {
		return Tombstone(0), nil
	}

	w, ok := l.waiting[id]
	if !ok {
		w = &waiters{logged: make(chan struct{})}
		l.waiting[id] = w
	}
	w.count++
	return nil, w
}

// Close wakes all waiters.
func (l *Log) Close() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	l.notifyFreed()
	for id, w := range l.waiting {
		close(w.logged)
		delete(l.waiting, id)
	}
}
