package replies

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// expiredSessions records how the calls of recently expired sessions ended, so that a client that
// returns can resend exactly the one-way calls that had no effect. Without a record, the client
// reports their outcome as unknown.
//
// A call that is still running counts as failed until it ends. Replicas can therefore have
// different records for a while, but each is safe to act on.
type expiredSessions struct {
	byNumber map[orderstate.Session]*pb.ExpiredSession
	list     []*pb.ExpiredSession // oldest first
}

func (e *expiredSessions) add(record *pb.ExpiredSession) {
	if e.byNumber == nil {
		e.byNumber = map[orderstate.Session]*pb.ExpiredSession{}
	}
	if len(e.list) == format.MaxExpiredSessions {
		delete(e.byNumber, orderstate.Session(e.list[0].GetSession()))
		e.list = e.list[1:]
	}
	e.byNumber[orderstate.Session(record.GetSession())] = record
	e.list = append(e.list, record)
}

// setOutcome records the reply to a call of an expired session.
func (e *expiredSessions) setOutcome(id orderstate.MessageID, r *Reply) {
	record := e.byNumber[id.Session]
	if record == nil || uint64(id.SeqNum) <= record.GetAnsweredUpTo() {
		return // the session is forgotten, or its client has the reply
	}

	// Bit i of each bitmap stands for the call AnsweredUpTo+1+i.
	i := uint64(id.SeqNum) - record.GetAnsweredUpTo() - 1
	if i >= format.MaxExpiredCalls { // the client violated the protocol, so every outcome becomes unknown
		record.AnsweredUpTo = 1<<64 - 1
		record.Executed = nil
		record.Failed = nil
		record.Retryable = nil
		return
	}

	// No handler has run for a Moved reply. A tombstone or a placeholder does not prove a success,
	// so it counts as a failure.
	setBit(&record.Executed, i, !r.Moved)
	setBit(&record.Failed, i, r.Discarded || r.Status != nil)
	setBit(&record.Retryable, i, r.Retryable)
}

// setBit sets bit i to value. Missing bytes count as zero, so only a true value grows the bitmap.
func setBit(bitmap *[]byte, i uint64, value bool) {
	for value && uint64(len(*bitmap)) <= i/8 {
		*bitmap = append(*bitmap, 0)
	}
	if value {
		(*bitmap)[i/8] |= 1 << (i % 8)
	} else if i/8 < uint64(len(*bitmap)) {
		(*bitmap)[i/8] &^= 1 << (i % 8)
	}
}

func (e *expiredSessions) toProto() (records []*pb.ExpiredSession) {
	for _, record := range e.list {
		records = append(records, proto.CloneOf(record))
	}
	return records
}

func (e *expiredSessions) fromProto(records []*pb.ExpiredSession) error {
	for _, record := range records {
		if n := len(record.GetNonce()); n != len(orderstate.Nonce{}) {
			return fmt.Errorf("replica: checkpoint: session %d has an invalid %d-byte nonce", record.GetSession(), n)
		}
		e.add(proto.CloneOf(record))
	}
	return nil
}

// ExpiredSession returns the record of the expired session with the given nonce, or nil.
func (l *Log) ExpiredSession(nonce orderstate.Nonce) *pb.ExpiredSession {
	if nonce == (orderstate.Nonce{}) {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, record := range l.expired.list {
		if orderstate.Nonce(record.GetNonce()) == nonce {
			return proto.CloneOf(record)
		}
	}
	return nil
}
