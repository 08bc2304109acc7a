package member

import (
	"testing"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A session may have 8,192 unacknowledged replies, regardless of gaps between their seqNums.
func TestUnacknowledgedRepliesAreBounded(t *testing.T) {
	t.Parallel()
	m := newTestPrimary(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.primary().state.Open(orderstate.Nonce{1}, 1, nil, m.primary().now())
	order := func(q, mark orderstate.SeqNum) error {
		asked := orderstate.Message{MessageID: orderstate.MessageID{Session: 1, SeqNum: q}, AnsweredUpTo: mark}
		if err := m.primary().checkReplyQuota(asked, m.clients.ownAccount(1)); err != nil {
			return err
		}
		m.primary().state.Order(asked, m.primary().now())
		return nil
	}
	// The requests of a correct client can arrive in any order.
	for q := orderstate.SeqNum(2 * maxOutstanding); q > 0; q -= 2 {
		if err := order(q, 0); err != nil {
			t.Fatalf("request %d: %v", q, err)
		}
	}
	wantCode(t, order(3*maxOutstanding, 0), codes.ResourceExhausted)
	if err := order(2, 0); err != nil {
		t.Errorf("duplicate request was rejected: %v", err)
	}
	if err := order(2*maxOutstanding+2, maxOutstanding); err != nil {
		t.Errorf("request that acknowledges replies was rejected: %v", err)
	}
	if n := m.primary().state.History().Usage(1).Outstanding; n != maxOutstanding/2+1 {
		t.Errorf("got %d outstanding replies, want maxOutstanding/2+1", n)
	}
	// Moving the low-water mark over unused seqNums frees no quota.
	for q := orderstate.SeqNum(0); q < maxOutstanding; q++ {
		if err := order(1<<40+q, maxOutstanding+1); err != nil {
			break
		}
	}
	if n := m.primary().state.History().Usage(1).Outstanding; n != maxOutstanding {
		t.Errorf("got %d outstanding replies, want maxOutstanding", n)
	}
}

// A client rejects a message with thousands of epoch starts as malformed, and could never attach.
func TestIrrelevantEpochStartsAreNotSent(t *testing.T) {
	t.Parallel()
	s := &pb.EpochStart{Epoch: 3001, FirstOrderNum: 6002, Stable: 9}
	for e := range uint64(3000) {
		s.Earlier = append(s.Earlier, &pb.Start{Epoch: e + 1, FirstOrderNum: 2 * (e + 1)})
	}
	for what, tt := range map[string]struct {
		a           *SessionStream
		first, left int
	}{
		"knows most epochs": {&SessionStream{session: 1, knownEpoch: 2998}, 2999, 2},
		"recent session":    {&SessionStream{session: 5990}, 2996, 5},
		"knows all epochs":  {&SessionStream{session: 1, knownEpoch: 3000}, 0, 0},
	} {
		got := tt.a.filterStarts(s)
		if len(got.Earlier) != tt.left || got.Epoch != 3001 || got.FirstOrderNum != 6002 || got.Stable != 9 {
			t.Errorf("%s: got epoch %d with %d starts, want 3001 with %d", what, got.Epoch, len(got.Earlier), tt.left)
		} else if tt.left > 0 && got.Earlier[0].Epoch != uint64(tt.first) {
			t.Errorf("%s: first start is epoch %d, want %d", what, got.Earlier[0].Epoch, tt.first)
		}
	}
	few := &pb.EpochStart{Epoch: 3, Earlier: s.Earlier[:2]}
	if (&SessionStream{knownEpoch: 2}).filterStarts(few) != few || (&SessionStream{}).filterStarts(nil) != nil {
		t.Error("filterStarts copied a short list, want it returned unchanged")
	}
}
