package member

import (
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

func TestBackupStatusReportsLag(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	m.mu.Lock()
	run := orderstate.Run{Envelope: orderstate.Envelope{Epoch: 1, EpochFirst: 1, First: 2, Count: 3}}
	for i, at := range []int64{1000, 2000, 5000} { // microseconds
		id := orderstate.MessageID{Session: 1, SeqNum: orderstate.SeqNum(i + 1)}
		m.backup().state.AddMessage(orderstate.Message{MessageID: id, Digest: 7})
		run.Entries = append(run.Entries, orderstate.OrderInfo{OrderNum: orderstate.OrderNum(i + 2), Session: 1,
			Kind: orderstate.Request, SeqNum: id.SeqNum, First: 1, Digest: 7, Time: at})
	}
	ch, err := m.backup().state.Receive(run)
	if err != nil {
		t.Fatal(err)
	}
	m.notify(changes{Changes: ch})
	m.mu.Unlock()
	m.skip(orderstate.OrderInfo{OrderNum: 1})
	if s := m.Status(); s.Ordered != 4 || s.Lag != 4*time.Millisecond || s.Sessions != 1 {
		t.Errorf("three unexecuted entries: got %+v, want Ordered 4, Lag 4ms, Sessions 1", s)
	}
	m.skip(orderstate.OrderInfo{OrderNum: 3})
	if s := m.Status(); s.Lag != 0 {
		t.Errorf("one unexecuted entry: got %+v, want Lag 0", s)
	}
}
