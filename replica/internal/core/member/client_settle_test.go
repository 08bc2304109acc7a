package member

import (
	"testing"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A message on the former primary's stream may be processed after its successor's has attached.
func TestDeposedCallerCannotSettleCalls(t *testing.T) {
	t.Parallel()
	m, deposed := newBackloggedPrimary(t, 0)
	m.mu.Lock()
	defer m.mu.Unlock()
	deposed.callerEpoch = 1
	info := m.clients.info(deposed.session, orderstate.Nonce{1})
	if err := info.fenceCaller(&SessionStream{callerEpoch: 2}); err != nil {
		t.Fatal(err)
	}
	deposed.beginSettlement(m.primary().state, &pb.CompletedCalls{UpTo: 1})
	if m.primary().isSettled(orderstate.MessageID{Session: deposed.session, SeqNum: 1}) {
		t.Error("the calling group's former primary settled a call that its successor resends")
	}
}
