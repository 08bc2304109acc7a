package replies

import (
	"fmt"
	"io"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// Save adds the log's section to h. h.Replies must list the executed requests that the sessions
// have not acknowledged; Save fills in their replies.
func (l *Log) Save(h *pb.CheckpointHeader) (finish func(), err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	h.ExpiredSessions = l.expired.toProto()
	for i, p := range h.GetReplies() {
		id := orderstate.MessageID{
			Session: orderstate.Session(p.GetSession()), SeqNum: orderstate.SeqNum(p.GetSeqNum()),
		}

		// Without the reply, a replica that restored this checkpoint and took over could not answer
		// the client's retry.
		s := l.sessions[id.Session]
		if s == nil || s.lacksReply(id.SeqNum) {
			return nil, fmt.Errorf("replica: no logged reply for executed request %d/%d", id.Session, id.SeqNum)
		}

		r := s.replies[id.SeqNum]
		if r == nil {
			r = Tombstone(orderstate.OrderNum(p.GetOrderNum()))
		}
		if h.Replies[i], err = ToProto(id, r); err != nil {
			return nil, err
		}
	}
	return nil, nil
}

// lacksReply reports whether the client may still need a reply to q that the log does not have.
func (s *sessionReplies) lacksReply(q orderstate.SeqNum) bool {
	return s.replies[q] == nil && !s.hasStreams && q > s.completed.upTo
}

// Load decodes the log's section of h, and returns a function that makes it the log's content. The
// caller must have validated the sessions of h, and that each reply belongs to one.
func (l *Log) Load(h *pb.CheckpointHeader) (apply func(), err error) {
	// Decode into a separate log, so that an error changes nothing. That log has no memory limit,
	// because store would otherwise replace replies with tombstones.
	loaded := NewLog(admission.NewLedger(budget.Unbounded()))
	unknown := loaded.ledger.Account(admission.User{})
	for _, p := range h.GetSessions() {
		n := orderstate.Session(p.GetSession())
		loaded.Open(n, orderstate.Nonce(p.GetNonce()))
		loaded.sessions[n].compactedTo = orderstate.SeqNum(p.GetAnsweredUpTo())
	}
	for _, p := range h.GetReplies() {
		r, err := FromProto(p)
		if err != nil {
			return nil, err
		}
		loaded.store(loaded.sessions[orderstate.Session(p.GetSession())], orderstate.SeqNum(p.GetSeqNum()), r,
			unknown)
	}
	if err := loaded.expired.fromProto(h.GetExpiredSessions()); err != nil {
		return nil, err
	}

	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.chargeAll(-1)
		l.sessions = loaded.sessions
		l.expired = loaded.expired
		for n, s := range l.sessions { // a checkpoint does not name the principals
			s.account = l.ledger.AccountOf("", uint64(n), nil)
			for _, r := range s.replies {
				r.account = s.account
			}
		}
		l.chargeAll(1)
	}, nil
}

// chargeAll charges all replies if sign is 1, and frees them if it is -1.
func (l *Log) chargeAll(sign int) {
	for _, s := range l.sessions {
		for _, r := range s.replies {
			r.account.Replies.Add(sign * r.size)
		}
	}
}

// Hash returns a function that writes nothing. Past replies do not affect later turns, and replicas
// discard them at different times.
func (*Log) Hash() func(io.Writer) { return func(io.Writer) {} }
