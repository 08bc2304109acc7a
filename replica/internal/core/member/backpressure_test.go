package member

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

func TestRequestResumesWhenLogHasSpace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newTestPrimary(t)
		m.mu.Lock()
		o, _, _ := m.primary().state.Open(orderstate.Nonce{1}, 1, nil, m.primary().now())
		m.executeControl(o)
		o, _, _ = m.primary().state.Order(orderstate.Message{MessageID: orderstate.MessageID{Session: 1,
			SeqNum: 1},
			Size: memory}, m.primary().now())
		m.executeControl(o)
		addBackupStream(m, "backup", membership.InSync, nil)
		m.mu.Unlock()
		time.AfterFunc(10*time.Millisecond, func() {
			m.mu.Lock()
			defer m.mu.Unlock()
			if moved, err := m.primary().state.Acknowledge("backup", 1, o.OrderNum); !moved.Stable || err != nil {
				t.Error(moved, err)
			}
			m.notify(changes{Changes: orderstate.Changes{Stable: true}})
		})
		began := time.Now()
		m.mu.Lock()
		err := m.primary().awaitLogSpace(context.Background(), nil)
		m.mu.Unlock()
		if waited := time.Since(began); err != nil || waited != 10*time.Millisecond {
			t.Errorf("awaitLogSpace returned after %v with %v, want 10ms and nil", waited, err)
		}
	})
}

// Unordered requests must not fill a new primary's log. Clients retry those that they still need.
func TestNewPrimaryDropsUnorderedMessages(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.backup().state.AddMessage(
		orderstate.Message{MessageID: orderstate.MessageID{Session: 1, SeqNum: 2}, Size: memory})
	taken, err := m.backup().state.BeginTakeover(2, nil, false)
	if err != nil {
		t.Fatal(err)
	}
	p, _, err := taken.Complete(0)
	if err != nil {
		t.Fatal(err)
	}
	newPrimary(m, p, nil, membership.Peers{})
	if err := m.primary().awaitLogSpace(t.Context(), nil); err != nil || p.History().Bytes() != 0 {
		t.Errorf("log has %d bytes and awaitLogSpace = %v, want 0 and nil", p.History().Bytes(), err)
	}
}

// When the log is more than half full, only the session that filled it waits.
func TestLogQuotaIsPerUser(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newTestPrimary(t)
		m.mu.Lock()
		defer m.mu.Unlock()
		for n := range orderstate.Session(2) {
			m.primary().state.Open(orderstate.Nonce{byte(n)}, 1, nil, m.primary().now())
		}
		m.primary().state.Order(orderstate.Message{MessageID: orderstate.MessageID{Session: 2, SeqNum: 1},
			Size: 1 << 20},
			m.primary().now())
		noisy := m.Executor.Ledger.AccountOf("noisy", 0, nil)
		order := func(s orderstate.Session) {
			id := orderstate.MessageID{Session: s, SeqNum: 2}
			o, _, _ := m.primary().state.Order(orderstate.Message{MessageID: id, Size: memory / 4}, m.primary().now())
			m.clients.chargeLog(noisy, o.OrderNum, memory/4)
		}
		order(1)
		if err := m.primary().awaitLogSpace(t.Context(), noisy); err != nil {
			t.Errorf("awaitLogSpace with a quarter of the memory used: %v", err)
		}
		order(2)
		wantCode(t, m.primary().awaitLogSpace(t.Context(), noisy), codes.ResourceExhausted)
		if err := m.primary().awaitLogSpace(t.Context(), m.clients.ownAccount(2)); err != nil {
			t.Errorf("awaitLogSpace for another user: %v", err)
		}
		m.clients.freeLog(m.primary().state.Last())
		if noisy.Log.Bytes() != 0 {
			t.Errorf("%d bytes are charged after compaction", noisy.Log.Bytes())
		}
	})
}

// A client that requests the stable point receives it immediately, and again when it advances.
func TestClientRequestsStablePoint(t *testing.T) {
	t.Parallel()
	m := newTestPrimary(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	cs := &SessionStream{m: m, session: 1, bound: true, out: newSendQueue[pb.AttachResponse](nil, nil)}
	m.clients.attached[cs] = struct{}{}
	wantStable := func(what string, want uint64) {
		t.Helper()
		hasWrongEpoch := want > 0 && cs.out.next.GetStableEpoch() != 1
		if got := cs.out.next.GetStable(); got != want || hasWrongEpoch {
			t.Errorf("%s: sent stable point %d, want %d", what, got, want)
		}
		cs.out.take()
	}
	open, _, _ := m.primary().state.Open(orderstate.Nonce{1}, 1, nil, m.primary().now())
	_, _ = m.primary().state.Acknowledge("backup", 1, open.OrderNum)
	m.notify(changes{Changes: orderstate.Changes{Stable: true}})
	wantStable("before any request", 0)
	o, _, _ := m.primary().state.Order(orderstate.Message{MessageID: orderstate.MessageID{Session: 1, SeqNum: 1}},
		m.primary().now())

	cs.handleOrderRequest(&pb.OrderRequest{Epoch: 2, Stable: true})
	wantStable("request for another epoch", 0)
	cs.handleOrderRequest(&pb.OrderRequest{Epoch: 1, Stable: true})
	wantStable("after the request", 1)
	if len(cs.out.next.GetSourceOrderInfo()) > 0 {
		t.Errorf("sent order entries %v, want none", cs.out.next.GetSourceOrderInfo())
	}
	_, _ = m.primary().state.Acknowledge("backup", 1, o.OrderNum)
	m.notify(changes{Changes: orderstate.Changes{Stable: true}})
	wantStable("stable point advanced", 2)
	m.notify(changes{Changes: orderstate.Changes{Stable: true}})
	wantStable("request already answered", 0)
	cs.handleOrderRequest(&pb.OrderRequest{Epoch: 1, Stable: true})
	wantStable("whole log is stable", 2)
	if len(m.primary().stableWaiters) > 0 {
		t.Error("client is still registered as a waiter although the whole log is stable")
	}
}

// Clients cannot free their retry buffers until the backups acknowledge the requests.
func TestLargeLogIsAcknowledgedImmediately(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	acksImmediately := func(q orderstate.SeqNum, size int) bool {
		last := m.backup().state.Last()
		m.backup().state.AddMessage(orderstate.Message{
			MessageID: orderstate.MessageID{Session: 1, SeqNum: q}, Digest: uint64(q), Size: size,
		})
		received, err := m.backup().state.Receive(orderstate.Run{
			Envelope: orderstate.Envelope{Epoch: 1, EpochFirst: 1, First: last + 1, Count: 1},
			Entries: []orderstate.OrderInfo{{OrderNum: last + 1, SeqNum: q, Session: 1, Kind: orderstate.Request,
				First: 1, Digest: uint64(q)}},
		})
		if err != nil || m.backup().state.Last() != last+1 {
			t.Fatal(m.backup().state.Last(), err)
		}
		m.notify(changes{Changes: received})
		select {
		case <-m.upstream.due:
			return true
		default:
			return false
		}
	}
	if acksImmediately(1, maxUnackedBytes) {
		t.Error("backup acknowledged immediately below the size threshold")
	}
	if !acksImmediately(2, 1) {
		t.Error("backup did not acknowledge immediately above the size threshold")
	}
}

// Repeated order requests from a client that is not reading must not grow its send queue.
func TestOrderRequestReplacesQueuedRuns(t *testing.T) {
	t.Parallel()
	m := newTestPrimary(t)
	m.seal = wire.NewSeal(make([]byte, secretSize))
	m.mu.Lock()
	defer m.mu.Unlock()
	m.primary().state.Open(orderstate.Nonce{1}, 1, nil, m.primary().now())
	cs := &SessionStream{m: m, session: 1, bound: true, out: newSendQueue[pb.AttachResponse](&m.Memory.Queues,
		func(err error) { t.Errorf("stream closed: %v", err) })}
	for q := range orderstate.SeqNum(1000) {
		m.primary().state.Order(orderstate.Message{MessageID: orderstate.MessageID{Session: 1, SeqNum: q + 1}},
			m.primary().now())
		cs.handleOrderRequest(&pb.OrderRequest{Epoch: 1})
	}
	runs := cs.out.next.GetSourceOrderInfo()
	if len(runs) != 1 || runs[0].GetFirst() != 1 || runs[0].GetCount() != 1001 ||
		cs.out.size != len(runs[0].GetSealed()) || m.Memory.Queues.Bytes() != cs.out.size {
		t.Errorf("queued %d runs (%d bytes), want one run of entries 1 to 1001", len(runs), cs.out.size)
	}
	cs.handleOrderRequest(&pb.OrderRequest{Epoch: 1, HeldUpTo: 900})
	runs = cs.out.next.GetSourceOrderInfo()
	if len(runs) != 1 || runs[0].GetFirst() != 901 || runs[0].GetCount() != 101 {
		t.Errorf("queued %v, want one run of entries 901 to 1001", runs)
	}
}

// A call waits for log space until just before its deadline, and is then rejected as not executed.
func TestWaitForLogSpaceUsesCallDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newTestPrimary(t)
		m.mu.Lock()
		defer m.mu.Unlock()
		pr := m.primary()
		o, _, _ := pr.state.Open(orderstate.Nonce{1}, 1, nil, pr.now())
		m.executeControl(o)
		id := orderstate.MessageID{Session: 1, SeqNum: 1}
		o, _, _ = pr.state.Order(orderstate.Message{MessageID: id, Size: memory}, pr.now())
		m.executeControl(o)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		start := time.Now()
		wantCode(t, pr.awaitLogSpace(ctx, nil), codes.ResourceExhausted)
		if waited := time.Since(start); waited < 59*time.Second {
			t.Errorf("rejected after %v, want at least 59s", waited)
		}
	})
}
