package replies

import (
	"context"
	"testing"
	"testing/synctest"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// Only the replies above the reported low-water mark leave tombstones.
func TestDiscardedRepliesKeepOrderNumbers(t *testing.T) {
	t.Parallel()
	l := NewLog(admission.NewLedger(budget.New(1 << 20)))
	l.Open(1, orderstate.Nonce{1})
	put := func(q orderstate.SeqNum) {
		l.Put(orderstate.MessageID{Session: 1, SeqNum: q}, "ada", 0,
			&Reply{OrderNum: orderstate.OrderNum(q), Payload: make([]byte, 1000)})
	}
	check := func(when string, whole ...bool) {
		t.Helper()
		bytes := 0
		for i, want := range whole {
			r := l.sessions[1].replies[orderstate.SeqNum(i+1)]
			if orderstate.SeqNum(i+1) <= l.sessions[1].completed.upTo {
				if r != nil || want {
					t.Errorf("%s: reply %d is below the mark: %+v", when, i+1, r)
				}
				continue
			}
			if r == nil || r.Discarded == want || (len(r.Payload) > 0) != want ||
				r.OrderNum != orderstate.OrderNum(i+1) {
				t.Errorf("%s: unexpected reply %d: %+v", when, i+1, r)
				continue
			}
			bytes += r.size
		}
		if own := l.ledger.AccountOf("ada", 1, nil).Bytes(); own != bytes || l.Bytes(1) != bytes {
			t.Errorf("%s: usage = %d bytes for the principal and %d for the session, want %d", when, own, l.Bytes(1),
				bytes)
		}
	}
	for q := range orderstate.SeqNum(5) {
		put(q + 1)
	}
	l.Discard(1, 1, []byte{0b1010}) // 1, 3, 5
	check("after discard", false, true, false, true, false)
	put(6)
	l.Discard(1, 0, []byte{0xff})
	check("after a stale report", false, true, false, true, false, true)
	l.Discard(1, 2, nil)
	check("after a report without a bitmap", false, false, false, true, false, true)
	l.Discard(1, 3, []byte{0, 0b1})
	put(7)
	put(8)
	l.Discard(1, 3, []byte{0b100000}) // 9
	put(9)
	check("discarded before execution", false, false, false, true, false, true, true, true, false)
	l.Discard(2, 3, nil)
	l.Expire(1, nil)
	if l.ledger.Memory.Replies.Bytes() != 0 {
		t.Errorf("usage after expiry = %d bytes, want 0", l.ledger.Memory.Replies.Bytes())
	}
}

func TestExpiredSessionRecordsHowItsCallsEnded(t *testing.T) {
	l := NewLog(admission.NewLedger(budget.Unbounded()))
	nonce := orderstate.Nonce{1}
	failed := func(r Reply) *Reply {
		r.Status = &spb.Status{Code: int32(codes.Unavailable)}
		return &r
	}
	l.Open(1, nonce)
	for q, r := range map[orderstate.SeqNum]*Reply{
		1: {}, 2: failed(Reply{}), 3: failed(Reply{Retryable: true}), 4: failed(Reply{Moved: true}), 6: Tombstone(1),
	} {
		l.Put(orderstate.MessageID{Session: 1, SeqNum: q}, "", 0, r)
	}
	l.Expire(1, []orderstate.SeqNum{7, 8})
	l.Put(orderstate.MessageID{Session: 1, SeqNum: 7}, "", 0, new(Reply))
	want := &pb.ExpiredSession{Session: 1, Nonce: nonce[:],
		Executed: []byte{0b11100111}, Failed: []byte{0b10101110}, Retryable: []byte{0b00000100}}
	if got := l.ExpiredSession(nonce); !proto.Equal(got, want) {
		t.Errorf("the record is %v, want %v", got, want)
	}
	for n := range orderstate.Session(format.MaxExpiredSessions) {
		l.Open(n+2, orderstate.Nonce{2})
		l.Expire(n+2, nil)
	}
	if got := l.ExpiredSession(nonce); got != nil || len(l.expired.byNumber) != format.MaxExpiredSessions {
		t.Errorf("%d records remain, and the first is %v", len(l.expired.byNumber), got)
	}
}

// The replies of a crashed client remain until its session expires.
func TestSessionWithoutRepliesIsNotOverQuota(t *testing.T) {
	t.Parallel()
	l := NewLog(admission.NewLedger(budget.New(1 << 20)))
	for n, size := range map[orderstate.Session]int{1: 300 << 10, 2: 10} {
		l.Open(n, orderstate.Nonce{byte(n)})
		l.Put(orderstate.MessageID{Session: n, SeqNum: 1}, "ada", 0, &Reply{Payload: make([]byte, size)})
	}
	l.Discard(2, 1, nil)
	if ada := l.ledger.AccountOf("ada", 0, nil); !l.OverQuota(1, ada) || l.OverQuota(2, ada) {
		t.Error("want only the session with an unacknowledged reply to wait")
	}
}

// A late duplicate may wait for a reply that has already been dropped, and that no Put will follow.
func TestCanceledWaiterLeavesNoEntry(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := NewLog(admission.NewLedger(budget.New(1 << 20)))
		l.Open(1, orderstate.Nonce{1})
		canceled, cancel := context.WithCancel(t.Context())
		cancel()
		dropped := orderstate.MessageID{Session: 1, SeqNum: 1}
		l.Put(dropped, "ada", 0, &Reply{OrderNum: 2})
		l.Discard(1, 1, nil)
		l.Await(canceled, dropped, false)
		if len(l.waiting) > 0 {
			t.Errorf("the log has %d entries for waiters, want 0", len(l.waiting))
		}

		running := orderstate.MessageID{Session: 1, SeqNum: 2}
		got := make(chan *Reply)
		go func() { got <- l.Await(t.Context(), running, false) }()
		synctest.Wait()
		l.Await(canceled, running, false)
		l.Put(running, "ada", 0, &Reply{OrderNum: 3})
		if r := <-got; r == nil || r.OrderNum != 3 {
			t.Errorf("the remaining waiter got %+v, want the reply with order number 3", r)
		}
	})
}

func TestTryDiscardSweepsOnlyWithCredit(t *testing.T) {
	t.Parallel()
	l := NewLog(admission.NewLedger(budget.New(64 << 20)))
	l.Open(1, orderstate.Nonce{1})
	s := l.sessions[1]
	put := func(q orderstate.SeqNum, size int) {
		l.Put(orderstate.MessageID{Session: 1, SeqNum: q}, "ada", 0,
			&Reply{OrderNum: orderstate.OrderNum(q), Payload: make([]byte, size)})
	}

	put(1, 100)
	l.TryDiscard(1, 2, nil)
	if s.replies[1] == nil {
		t.Error("a report without credit has caused a sweep")
	}

	put(2, sweepCost) // as at a lagging backup
	if s.replies[2] != nil {
		t.Error("the log has stored the reply to a completed call")
	}

	put(4, sweepCost)
	before := s.sweepCredit
	l.TryDiscard(1, 2, []byte{0b10})
	if got := l.Bytes(1); got != replyOverhead {
		t.Errorf("after a report with credit, the log has %d bytes, want one tombstone", got)
	}
	if spent := before - s.sweepCredit; spent != sweepCost {
		t.Errorf("the sweep has cost %d bytes of credit, want %d", spent, sweepCost)
	}
}
