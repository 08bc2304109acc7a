package member

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// useFakeClock makes the member's clock follow synctest's fake time.
func useFakeClock(m *State) {
	began := time.Now()
	m.Clock = func() time.Duration { return time.Since(began) }
}

// A backup that sends heartbeats but no acknowledgements is evicted one second after the log is
// three quarters full, before calls are rejected. A backup that lags by under a second stays.
func TestBackupThatBlocksCompactionIsEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newTestPrimary(t)
		useFakeClock(m)
		m.seal = wire.NewSeal(make([]byte, secretSize))
		pr := m.primary()
		addBackup := func(name string) *BackupStream {
			bs := addBackupStream(m, name, membership.InSync, nil)
			m.notify(changes{Changes: pr.state.Require(bs.peer.ID)})
			return bs
		}
		m.mu.Lock()
		m.notify(changes{Changes: pr.state.Remove("backup")})
		slow := addBackup("slow")
		dead := addBackup("dead")
		pr.state.Open(orderstate.Nonce{1}, 1, nil, pr.now())
		order := func(part int) {
			q := orderstate.SeqNum(pr.state.Last())
			o, _, _ := pr.state.Order(orderstate.Message{MessageID: orderstate.MessageID{Session: 1, SeqNum: q},
				Size: m.Memory.LogLimit() / 100 * part}, pr.now())
			m.executeControl(o)
		}
		order(70)
		m.mu.Unlock()
		var failed []FailedMember
		pass := func(acknowledged orderstate.OrderNum) {
			for range 10 {
				time.Sleep(100 * time.Millisecond)
				m.mu.Lock()
				notStalled := membership.Report{Restored: true, Executed: m.Executor.Executed()}
				slow.report(notStalled)
				dead.report(notStalled)
				m.mu.Unlock()
				failed = append(failed, pr.Backups.CheckMembers()...)
			}
			m.mu.Lock()
			defer m.mu.Unlock()
			if _, err := pr.state.Acknowledge(slow.peer.ID, 1, acknowledged); err != nil {
				t.Fatal(err)
			}
		}
		pass(0)
		pass(0)
		if len(failed) > 0 {
			t.Errorf("evicted %v while the log had space", failed)
		}
		m.mu.Lock()
		order(10)
		m.mu.Unlock()
		pass(pr.state.Last())
		if len(failed) > 0 {
			t.Errorf("evicted %v before the timeout", failed)
		}
		m.mu.Lock()
		order(1)
		m.mu.Unlock()
		pass(pr.state.Last() - 1)
		if len(failed) == 0 {
			t.Fatal("no backup was evicted")
		}
		for _, g := range failed {
			if g.Member != dead.peer.Member || !errors.Is(g.Cause, membership.ErrAckTimeout) {
				t.Errorf("evicted %+v, want the dead backup with ErrAckTimeout", g)
			}
		}
	})
}

func TestBackupReportsFullLog(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	m.mu.Lock()
	bk := m.backup()
	if bk.nextRequest(m.upstream).GetLogFull() {
		t.Error("empty log is reported as full")
	}
	m.Memory.Log.Set(m.Memory.LogLimit() / 4 * 3)
	if !bk.nextRequest(m.upstream).GetLogFull() {
		t.Error("log at three quarters of its limit is not reported as full")
	}
	m.mu.Unlock()
}

// A backup with a full log fetches missing requests only when it has nothing left to execute.
func TestBackupWithFullLogFetchesOnlyWhenIdle(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	u := m.upstream
	m.mu.Lock()
	bk := m.backup()
	logRequest := func(q orderstate.SeqNum, orders int) {
		bk.state.AddMessage(orderstate.Message{MessageID: orderstate.MessageID{Session: 1, SeqNum: q},
			Digest: uint64(q)})
		r := orderstate.Run{Envelope: orderstate.Envelope{Epoch: 1, EpochFirst: 1, First: orderstate.OrderNum(q + 1),
			Count: orders}}
		for n := range orders {
			o := orderstate.OrderInfo{OrderNum: r.First + orderstate.OrderNum(n), Session: 1, Kind: orderstate.Request,
				SeqNum: q + orderstate.SeqNum(n), First: 1, Digest: uint64(q) + uint64(n)}
			r.Entries = append(r.Entries, o)
		}
		received, err := bk.state.Receive(r)
		if err != nil {
			t.Fatal(err)
		}
		m.notify(changes{Changes: received})
	}
	logRequest(1, 2) // the second request is missing
	m.Clock = func() time.Duration { return time.Hour }
	countFetches := func() int {
		m.mu.Unlock()
		defer m.mu.Lock()
		u.missingSince = map[orderstate.MessageID]time.Duration{{Session: 1, SeqNum: 2}: 0}
		late, err := u.AwaitLate(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		return len(late)
	}
	if n := countFetches(); n != 1 {
		t.Errorf("log with space: fetched %d requests, want 1", n)
	}
	m.Memory.Log.Set(m.Memory.LogLimit())
	if n := countFetches(); n != 0 {
		t.Errorf("full log with unexecuted entries: fetched %d requests, want 0", n)
	}
	m.skip(orderstate.OrderInfo{OrderNum: 2})
	if n := countFetches(); n != 1 {
		t.Errorf("full log, all executed: fetched %d requests, want 1", n)
	}
	m.mu.Unlock()
}

// A request's memory moves from the waiting account to the log account when it is ordered.
func TestRequestMemoryIsCountedOnce(t *testing.T) {
	t.Parallel()
	m := newTestPrimary(t)
	m.seal = wire.NewSeal(make([]byte, secretSize))
	m.mu.Lock()
	pr := m.primary()
	o, _, _ := pr.state.Open(orderstate.Nonce{1}, 1, nil, pr.now())
	m.executeControl(o)
	if _, err := pr.state.Acknowledge("backup", 1, o.OrderNum); err != nil {
		t.Fatal(err)
	}
	token := m.clients.token(o.Session, orderstate.Nonce{1})
	m.mu.Unlock()
	wantUsage := func(when string, waiting, log int) {
		t.Helper()
		if m.Memory.Calls.Bytes() != waiting || m.Memory.Log.Bytes() != log {
			t.Errorf("%s %d bytes waiting and %d in the log, want %d and %d", when, m.Memory.Calls.Bytes(),
				m.Memory.Log.Bytes(), waiting, log)
		}
	}
	const size = 1 << 20
	empty := m.Memory.Log.Bytes()
	r := new(Request)
	_, err := r.admit(m, &wire.Header{Session: o.Session, SeqNum: 1, Outstanding: 1, DestEpoch: 1,
		Token: token}, size)
	if err != nil {
		t.Fatal(err)
	}
	wantUsage("admitted:", size, empty)
	r.Message = m.Message(r.MessageID, 0, "/a.B/C", make([]byte, size))
	entry, err := r.PrepareAndOrder(t.Context(), 0, executor.FromAnyone, nil)
	if err != nil {
		t.Fatal(err)
	}
	wantUsage("ordered:", 0, empty+size+wire.MessageOverhead)
	entry.Run()
	r.EndTurn(entry)
	m.mu.Lock()
	_, err = pr.state.Acknowledge("backup", 1, pr.state.Last())
	m.notify(changes{Changes: orderstate.Changes{Stable: true}})
	m.mu.Unlock()
	wantUsage("stable:", 0, 0)
	if err != nil {
		t.Error(err)
	}
}

func (r *Request) admit(m *State, h *wire.Header, bytes int) (before orderstate.OrderNum, err error) {
	return m.Admit(context.Background(), r, h, "", bytes)
}

// Unacknowledged replies cannot shrink the log's budget below its minimum, which joiners rely on.
func TestLogKeepsMinimumBudgetWhenRepliesFillMemory(t *testing.T) {
	t.Parallel()
	m := newTestPrimary(t)
	m.seal = wire.NewSeal(make([]byte, secretSize))
	m.mu.Lock()
	defer m.mu.Unlock()
	pr := m.primary()
	now := time.Second
	m.Clock = func() time.Duration { return now }
	var cause error
	addBackupStream(m, "joiner", membership.Empty, func(err error) { cause = err })
	now += 2 * defaults.Failure()
	pinsLog := func() bool {
		pr.Backups.apply(pr.Backups.tracker.CheckJoiners(pr.Backups.input()))
		return errors.Is(cause, membership.ErrPinsLog)
	}
	o, _, _ := pr.state.Open(orderstate.Nonce{1}, 1, nil, pr.now())
	m.executeControl(o)
	order := func(size int) {
		o, _, _ := pr.state.Order(orderstate.Message{MessageID: orderstate.MessageID{Session: 1,
			SeqNum: orderstate.SeqNum(pr.state.Last())}, Size: size}, pr.now())
		m.executeControl(o)
		ch, err := pr.state.Acknowledge("backup", 1, o.OrderNum)
		if err != nil {
			t.Fatal(err)
		}
		m.notify(changes{Changes: ch})
	}
	m.Memory.Replies.Add(memory)
	order(memory/16 - 1)
	if pinsLog() {
		t.Fatal("pinsLog = true below half of the log's budget")
	}
	order(1)
	if !pinsLog() {
		t.Error("pinsLog = false at half of the log's budget")
	}
}

func TestHandoverFreesSendQueues(t *testing.T) {
	t.Parallel()
	m := newTestPrimary(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	pr := m.primary()
	joiner := addBackupStream(m, "joiner", membership.Empty, func(error) {})
	joiner.maxQueued = memory
	joiner.out.account = &m.Memory.Queues
	joiner.enqueue(1 << 20)
	o, _, _ := pr.state.Open(orderstate.Nonce{1}, 1, nil, pr.now())
	if _, err := pr.state.Acknowledge("backup", 1, o.OrderNum); err != nil {
		t.Fatal(err)
	}
	pr.Handover.offered = true
	pr.Handover.stepDown()
	if m.backup() == nil || m.Memory.Queues.Bytes() != 0 {
		t.Errorf("got role %T with %d bytes queued, want a backup with 0", m.role, m.Memory.Queues.Bytes())
	}
}
