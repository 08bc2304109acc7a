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
)

// Who waits for room in the log is let in as soon as there is some.
func TestWhoWaitsForRoomIsLetIn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := leadingAlone(t)
		m.mu.Lock()
		o, _, _ := m.leading().primary.Open(orderstate.Nonce{1}, 1, nil, m.leading().now())
		m.own(o)
		o, _, _ = m.leading().primary.Order(orderstate.Message{MessageID: orderstate.MessageID{Session: 1,
			SeqNum: 1},
			Size: memory}, m.leading().now())
		m.own(o)
		streams(m, &peer{id: "backup", stage: inSync}, nil)
		m.mu.Unlock()
		time.AfterFunc(10*time.Millisecond, func() {
			m.mu.Lock()
			defer m.mu.Unlock()
			if moved, err := m.leading().primary.Acknowledge("backup", 1, o.OrderNum); !moved.Stable || err != nil {
				t.Error(moved, err)
			}
			m.after(moved{Moved: orderstate.Moved{Stable: true}})
		})
		began := time.Now()
		m.mu.Lock()
		err := m.leading().room(context.Background(), 1)
		m.mu.Unlock()
		if waited := time.Since(began); err != nil || waited != 10*time.Millisecond {
			t.Errorf("after %v: %v", waited, err)
		}
	})
}

// A backup that is full of what nobody has ordered has room for calls once it leads: who still
// wants such a message sends it again.
func TestNewPrimaryHasRoom(t *testing.T) {
	t.Parallel()
	m := backup(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.following().backup.Message(
		orderstate.Message{MessageID: orderstate.MessageID{Session: 1, SeqNum: 2}, Size: memory})
	taken, err := m.following().backup.Elected(2, nil, false)
	if err != nil {
		t.Fatal(err)
	}
	p, _, err := taken.Fix(0)
	if err != nil {
		t.Fatal(err)
	}
	newLeading(m, p, nil, others{})
	if err := m.leading().room(t.Context(), 1); err != nil || p.History().Bytes() != 0 {
		t.Errorf("with %d bytes that nobody has ordered: %v", p.History().Bytes(), err)
	}
}

// While the log is more than half full, a session that has filled it waits, and the others don't.
func TestRoomHasShares(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := leadingAlone(t)
		m.mu.Lock()
		defer m.mu.Unlock()
		for n := range orderstate.Session(2) {
			m.leading().primary.Open(orderstate.Nonce{byte(n)}, 1, nil, m.leading().now())
		}
		m.leading().primary.Order(orderstate.Message{MessageID: orderstate.MessageID{Session: 2, SeqNum: 1},
			Size: 1 << 20},
			m.leading().now())
		orders := func(size int) {
			q := orderstate.SeqNum(m.leading().primary.Last())
			m.leading().primary.Order(orderstate.Message{MessageID: orderstate.MessageID{Session: 1, SeqNum: q},
				Size: size},
				m.leading().now())
		}
		orders(memory / 4)
		if err := m.leading().room(t.Context(), 1); err != nil {
			t.Errorf("a quarter, of one: %v", err)
		}
		orders(memory / 4)
		wantCode(t, m.leading().room(t.Context(), 1), codes.ResourceExhausted)
		if err := m.leading().room(t.Context(), 2); err != nil {
			t.Errorf("another session: %v", err)
		}
	})
}

// A source without room is told what is stable at once, and again when that has moved.
func TestSourceAsksForRoom(t *testing.T) {
	t.Parallel()
	m := leadingAlone(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	a := &Attachment{m: m, session: 1, bound: true, out: newOutbox[pb.AttachResponse](nil, nil)}
	m.sources.attached[a] = struct{}{}
	told := func(what string, want uint64) {
		t.Helper()
		if got := a.out.next.GetStable(); got != want || want > 0 && a.out.next.GetStableEpoch() != 1 {
			t.Errorf("%s: told %d, want %d", what, got, want)
		}
		a.out.take()
	}
	open, _, _ := m.leading().primary.Open(orderstate.Nonce{1}, 1, nil, m.leading().now())
	_, _ = m.leading().primary.Acknowledge("backup", 1, open.OrderNum)
	m.after(moved{Moved: orderstate.Moved{Stable: true}})
	told("nobody has asked", 0)
	o, _, _ := m.leading().primary.Order(orderstate.Message{MessageID: orderstate.MessageID{Session: 1, SeqNum: 1}},
		m.leading().now())

	a.waits(&pb.WaitingFor{Epoch: 2, Stable: true})
	told("asked in another epoch", 0)
	a.waits(&pb.WaitingFor{Epoch: 1, Stable: true})
	told("asked", 1)
	if len(a.out.next.GetSourceOrderInfo()) > 0 {
		t.Errorf("announced: %v", a.out.next.GetSourceOrderInfo())
	}
	_, _ = m.leading().primary.Acknowledge("backup", 1, o.OrderNum)
	m.after(moved{Moved: orderstate.Moved{Stable: true}})
	told("it has moved", 2)
	m.after(moved{Moved: orderstate.Moved{Stable: true}})
	told("it was told", 0)
	a.waits(&pb.WaitingFor{Epoch: 1, Stable: true})
	if told("all is stable", 2); len(m.leading().asking) > 0 {
		t.Error("all is stable, and it waits")
	}
}

// A backup whose log has many bytes acknowledges all that it holds at once: sources can't forget
// them before.
func TestManyBytesAreAcknowledgedAtOnce(t *testing.T) {
	t.Parallel()
	m := backup(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	holds := func(q orderstate.SeqNum, size int) bool {
		last := m.following().backup.Last()
		m.following().backup.Message(orderstate.Message{
			MessageID: orderstate.MessageID{Session: 1, SeqNum: q}, Digest: uint64(q), Size: size,
		})
		received, err := m.following().backup.Receive(orderstate.Run{
			Envelope: orderstate.Envelope{Epoch: 1, EpochFirst: 1, First: last + 1, Count: 1},
			Entries: []orderstate.OrderInfo{{OrderNum: last + 1, SeqNum: q, Session: 1, Kind: orderstate.Request,
				First: 1, Digest: uint64(q)}},
		})
		if err != nil || m.following().backup.Last() != last+1 {
			t.Fatal(m.following().backup.Last(), err)
		}
		m.after(moved{Moved: received})
		select {
		case <-m.upstream.due:
			return true
		default:
			return false
		}
	}
	if holds(1, lazyAckBytes) {
		t.Error("it acknowledges what others will make it acknowledge")
	}
	if !holds(2, 1) {
		t.Error("it doesn't acknowledge, and holds many bytes")
	}
}

// A source that asks again and again, and doesn't read, has what it lacks queued once.
func TestQuestionsReplaceWhatIsNotSent(t *testing.T) {
	t.Parallel()
	m := leadingAlone(t)
	m.seal = wire.NewSeal(make([]byte, secretSize))
	m.mu.Lock()
	defer m.mu.Unlock()
	m.leading().primary.Open(orderstate.Nonce{1}, 1, nil, m.leading().now())
	a := &Attachment{m: m, session: 1, bound: true, out: newOutbox[pb.AttachResponse](&m.Memory.Queues,
		func(err error) { t.Errorf("cut: %v", err) })}
	for q := range orderstate.SeqNum(1000) {
		m.leading().primary.Order(orderstate.Message{MessageID: orderstate.MessageID{Session: 1, SeqNum: q + 1}},
			m.leading().now())
		a.waits(&pb.WaitingFor{Epoch: 1})
	}
	runs := a.out.next.GetSourceOrderInfo()
	if len(runs) != 1 || runs[0].GetFirst() != 1 || runs[0].GetCount() != 1001 ||
		a.out.size != len(runs[0].GetSealed()) || m.Memory.Queues.Bytes() != a.out.size {
		t.Errorf("%d runs of %d bytes are queued", len(runs), a.out.size)
	}
	a.waits(&pb.WaitingFor{Epoch: 1, HeldUpTo: 900})
	runs = a.out.next.GetSourceOrderInfo()
	if len(runs) != 1 || runs[0].GetFirst() != 901 || runs[0].GetCount() != 101 {
		t.Errorf("queued for who holds 900: %v", runs)
	}
}

// A call waits for room as long as its deadline allows, and still learns that it was not executed.
func TestWaitForRoomUsesCallDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := leadingAlone(t)
		m.mu.Lock()
		defer m.mu.Unlock()
		l := m.leading()
		o, _, _ := l.primary.Open(orderstate.Nonce{1}, 1, nil, l.now())
		m.own(o)
		id := orderstate.MessageID{Session: 1, SeqNum: 1}
		o, _, _ = l.primary.Order(orderstate.Message{MessageID: id, Size: memory}, l.now())
		m.own(o)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		start := time.Now()
		wantCode(t, l.room(ctx, 1), codes.ResourceExhausted)
		if waited := time.Since(start); waited < 59*time.Second {
			t.Errorf("rejected after %v", waited)
		}
	})
}
