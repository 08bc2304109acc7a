package executor

import (
	"testing"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/orderstate"
)

func TestDiscardedRepliesKeepOrderNumbers(t *testing.T) {
	t.Parallel()
	l := newReplyLog(budget.New(1 << 20))
	l.open(1)
	put := func(q orderstate.SeqNum) {
		l.put(orderstate.MessageID{Session: 1, SeqNum: q}, 0,
			&Reply{OrderNum: orderstate.OrderNum(q), Payload: make([]byte, 1000)})
	}
	check := func(when string, whole ...bool) {
		t.Helper()
		bytes := 0
		for i, want := range whole {
			r := l.sessions[1].replies[orderstate.SeqNum(i+1)]
			if r == nil || r.Discarded == want || (len(r.Payload) > 0) != want ||
				r.OrderNum != orderstate.OrderNum(i+1) {
				t.Errorf("%s: unexpected reply %d: %+v", when, i+1, r)
				continue
			}
			bytes += r.size
		}
		if l.memory.Replies.Bytes() != bytes || l.sessions[1].bytes != bytes {
			t.Errorf("%s: usage = %d bytes in total and %d for the session, want %d", when, l.memory.Replies.Bytes(),
				l.sessions[1].bytes, bytes)
		}
	}
	for q := range orderstate.SeqNum(5) {
		put(q + 1)
	}
	l.discard(1, 1, []byte{0b1010}) // 1, 3, 5
	check("after discard", false, true, false, true, false)
	put(6)
	l.discard(1, 0, []byte{0xff})
	check("after a stale report", false, true, false, true, false, true)
	l.discard(1, 2, nil)
	check("after a report without a bitmap", false, false, false, true, false, true)
	l.discard(1, 3, []byte{0, 0b1})
	put(7)
	put(8)
	l.discard(1, 3, []byte{0b100000}) // 9
	put(9)
	check("discarded before execution", false, false, false, true, false, true, true, true, false)
	l.discard(2, 3, nil)
	l.expire(1)
	if l.memory.Replies.Bytes() != 0 {
		t.Errorf("usage after expiry = %d bytes, want 0", l.memory.Replies.Bytes())
	}
}
