package member

import (
	"context"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	// predecessorTimeout limits how long a one-way call waits for its predecessor before the client
	// must retry it. The waiting call may hold a stream or a quota that the predecessor needs.
	predecessorTimeout = time.Second
	// maxExpiredSessions bounds the records of expired sessions. A record has at most 1 KiB.
	maxExpiredSessions = 4096
)

// awaitPredecessor waits until a request has been ordered, or can no longer be. It releases mu
// while it waits.
func (pr *Primary) awaitPredecessor(ctx context.Context, id orderstate.MessageID) error {
	if pr.state.Classify(id, 0) != orderstate.Fresh {
		return nil
	}
	pr.wakeSuccessor(id) // wake an earlier attempt of this call, which this one supersedes
	wake := make(chan struct{})
	pr.successors[id] = wake
	timer := time.NewTimer(predecessorTimeout)
	defer timer.Stop()
	pr.m.mu.Unlock()
	select {
	case <-wake:
	case <-timer.C:
	case <-ctx.Done():
	case <-pr.Ctx.Done():
	}
	pr.m.mu.Lock()
	if pr.successors[id] == wake {
		delete(pr.successors, id)
	}
	if pr.isOver() || pr.state.Classify(id, 0) == orderstate.Fresh {
		return WaitError(ctx)
	}
	return nil
}

// wakeSuccessor wakes the one-way call that waits for a request, if there is one.
func (pr *Primary) wakeSuccessor(id orderstate.MessageID) {
	if wake := pr.successors[id]; wake != nil {
		close(wake)
		delete(pr.successors, id)
	}
}

// expiredSessions records which calls of recently expired sessions were ordered, so that a client
// that returns can resend exactly the others. The records are not part of a checkpoint. Without
// one, the client reports the outcome as unknown.
type expiredSessions struct {
	byNonce map[orderstate.Nonce]*pb.ExpiredSession
	order   []orderstate.Nonce // oldest first
}

// record adds a session whose expiry has just been executed.
func (e *expiredSessions) record(h *orderstate.History, session orderstate.Session) {
	if h == nil {
		return
	}
	s, ok := h.Expired(session)
	if !ok {
		return
	}
	record := &pb.ExpiredSession{Session: uint64(session), AnsweredUpTo: uint64(s.AnsweredUpTo)}
	for seqNum := range s.Ordered {
		i := seqNum - s.AnsweredUpTo - 1
		if i >= maxOutstanding { // the client violated the protocol
			return
		}
		for len(record.Ordered) <= int(i/8) {
			record.Ordered = append(record.Ordered, 0)
		}
		record.Ordered[i/8] |= 1 << (i % 8)
	}
	if e.byNonce == nil {
		e.byNonce = map[orderstate.Nonce]*pb.ExpiredSession{}
	}
	if len(e.order) == maxExpiredSessions {
		delete(e.byNonce, e.order[0])
		e.order = e.order[1:]
	}
	e.byNonce[s.Nonce], e.order = record, append(e.order, s.Nonce)
}
