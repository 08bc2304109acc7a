package member

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// elapses makes a member's clock one that tells fake time.
func elapses(m *Member) {
	began := time.Now()
	m.Clock = func() time.Duration { return time.Since(began) }
}

// A member that is heard and acknowledges nothing is evicted a second after the log is three
// quarters full, before calls are refused. One that acknowledges each second's order in the next
// one stays, and so do all while there is room.
func TestMemberThatHoldsUpTheLogIsEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := leadingAlone(t)
		elapses(m)
		m.seal = wire.NewSeal(make([]byte, secretSize))
		l := m.leading()
		follows := func(name string) *Follower {
			p := l.Roster.peers.add(memberOf(name), inSync)
			f := streams(m, p, nil)
			f.since = 1
			m.after(moved{Moved: l.primary.Require(p.id)})
			return f
		}
		m.mu.Lock()
		m.after(moved{Moved: l.primary.Release("backup")})
		slow, dead := follows("slow"), follows("dead")
		l.primary.Open(orderstate.Nonce{1}, 1, nil, l.now())
		order := func(part int) {
			q := orderstate.SeqNum(l.primary.Last())
			o, _, _ := l.primary.Order(orderstate.Message{MessageID: orderstate.MessageID{Session: 1, SeqNum: q},
				Size: m.Memory.ForLog() / 100 * part}, l.now())
			m.own(o)
		}
		order(70)
		m.mu.Unlock()
		var gone []Leaving
		pass := func(acknowledged orderstate.OrderNum) {
			for range 10 {
				time.Sleep(100 * time.Millisecond)
				m.mu.Lock()
				slow.heard, dead.heard = m.Clock(), m.Clock()
				slow.executed, dead.executed = m.Machine.Executed(), m.Machine.Executed() // it isn't about that
				m.mu.Unlock()
				gone = append(gone, l.Roster.Gone(0)...)
			}
			m.mu.Lock()
			defer m.mu.Unlock()
			if _, err := l.primary.Acknowledge(slow.peer.id, 1, acknowledged); err != nil {
				t.Fatal(err)
			}
		}
		pass(0)
		pass(0)
		if len(gone) > 0 {
			t.Errorf("while there is room: %v", gone)
		}
		m.mu.Lock()
		order(10)
		m.mu.Unlock()
		pass(l.primary.Last())
		if len(gone) > 0 {
			t.Errorf("at once: %v", gone)
		}
		m.mu.Lock()
		order(1)
		m.mu.Unlock()
		pass(l.primary.Last() - 1)
		if len(gone) == 0 {
			t.Fatal("nobody is evicted")
		}
		for _, g := range gone {
			if g.Member != dead.peer.member || !errors.Is(g.Because, errOwes) {
				t.Errorf("%+v", g)
			}
		}
	})
}

// A backup says that its log is three quarters full. It must go if it executes less than the
// others, and not if others hold up the log.
func TestFullBackupGoesOnlyIfItIsBehind(t *testing.T) {
	t.Parallel()
	m := backup(t)
	m.mu.Lock()
	f := m.following()
	if f.says(m.upstream).GetFull() {
		t.Error("an empty log is full")
	}
	m.Memory.Log.Set(m.Memory.ForLog() / 4 * 3)
	if !f.says(m.upstream).GetFull() {
		t.Error("three quarters are said to be room")
	}
	m.mu.Unlock()

	p := leadingAlone(t)
	p.mu.Lock()
	defer p.mu.Unlock()
	o, _, _ := p.leading().primary.Open(orderstate.Nonce{1}, 1, nil, p.leading().now())
	p.own(o)
	at := streams(p, &peer{id: "backup", stage: inSync}, nil)
	at.since = 1
	at.executes(1, &pb.FollowRequest{Full: true})
	if err := p.leading().Roster.stuck(at, 0); err != nil {
		t.Errorf("while nothing is stable that it hasn't executed: %v", err)
	}
	if _, err := p.leading().primary.Acknowledge("backup", 1, 1); err != nil {
		t.Fatal(err)
	}
	if err := p.leading().Roster.stuck(at, 0); !errors.Is(err, errFull) {
		t.Errorf("behind the others: %v", err)
	}
}

// A backup whose log is full, and which has something to execute, fetches nothing more.
func TestFullBackupFetchesNothing(t *testing.T) {
	t.Parallel()
	m := backup(t)
	u := m.upstream
	m.mu.Lock()
	f := m.following()
	logs := func(q orderstate.SeqNum, orders int) {
		f.backup.Message(orderstate.Message{MessageID: orderstate.MessageID{Session: 1, SeqNum: q}, Digest: uint64(q)})
		r := orderstate.Run{Envelope: orderstate.Envelope{Epoch: 1, EpochFirst: 1, First: orderstate.OrderNum(q + 1),
			Count: orders}}
		for n := range orders {
			o := orderstate.OrderInfo{OrderNum: r.First + orderstate.OrderNum(n), Session: 1, Kind: orderstate.Request,
				SeqNum: q + orderstate.SeqNum(n), First: 1, Digest: uint64(q) + uint64(n)}
			r.Entries = append(r.Entries, o)
		}
		received, err := f.backup.Receive(r)
		if err != nil {
			t.Fatal(err)
		}
		m.after(moved{Moved: received})
	}
	logs(1, 2) // the second one is lacked
	m.Clock = func() time.Duration { return time.Hour }
	fetches := func() int {
		m.mu.Unlock()
		defer m.mu.Lock()
		u.since = map[orderstate.MessageID]time.Duration{{Session: 1, SeqNum: 2}: 0}
		late, err := u.AwaitLate(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		return len(late)
	}
	if n := fetches(); n != 1 {
		t.Errorf("with room %d are fetched", n)
	}
	m.Memory.Log.Set(m.Memory.ForLog())
	if n := fetches(); n != 0 {
		t.Errorf("without room, and with something to execute, %d are fetched", n)
	}
	m.Machine.Own(orderstate.OrderInfo{OrderNum: 2})
	if n := fetches(); n != 1 {
		t.Errorf("without room, and with nothing to execute, %d are fetched", n)
	}
	m.mu.Unlock()
}

// A request counts once: while it waits, and in the log then.
func TestRequestCountsOnce(t *testing.T) {
	t.Parallel()
	m := leadingAlone(t)
	m.seal = wire.NewSeal(make([]byte, secretSize))
	m.mu.Lock()
	l := m.leading()
	o, _, _ := l.primary.Open(orderstate.Nonce{1}, 1, nil, l.now())
	m.own(o)
	if _, err := l.primary.Acknowledge("backup", 1, o.OrderNum); err != nil {
		t.Fatal(err)
	}
	token := m.sources.token(o.Session, orderstate.Nonce{1})
	m.mu.Unlock()
	counts := func(when string, waiting, log int) {
		t.Helper()
		if m.Memory.Waiting.Bytes() != waiting || m.Memory.Log.Bytes() != log {
			t.Errorf("%s %d wait, and %d are in the log; want %d, %d", when, m.Memory.Waiting.Bytes(),
				m.Memory.Log.Bytes(), waiting, log)
		}
	}
	const size = 1 << 20
	empty := m.Memory.Log.Bytes()
	r := new(Request)
	_, err := r.admitted(m, &wire.Header{Session: o.Session, SeqNum: 1, Outstanding: 1, DestEpoch: 1,
		Token: token}, size)
	if err != nil {
		t.Fatal(err)
	}
	counts("admitted:", size, empty)
	r.Message = m.Message(r.MessageID, 0, "/a.B/C", make([]byte, size))
	placed, err := r.TakeTurn(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	counts("ordered:", 0, empty+size+entryOverhead)
	m.Machine.Own(orderstate.OrderInfo{OrderNum: placed.OrderNum})
	r.EndTurn()
	m.mu.Lock()
	_, err = l.primary.Acknowledge("backup", 1, placed.OrderNum)
	m.after(moved{Moved: orderstate.Moved{Stable: true}})
	m.mu.Unlock()
	if counts("stable:", 0, 0); err != nil {
		t.Error(err)
	}
}

func (r *Request) admitted(m *Member, h *wire.Header, bytes int) (before orderstate.OrderNum, err error) {
	return m.Admit(context.Background(), r, h, bytes)
}

// What clients leave lying about doesn't let joiners be dropped sooner than the log's own part
// says, of which there is always some.
func TestLogHasItsPartBesideWhatClientsLeave(t *testing.T) {
	t.Parallel()
	m := leadingAlone(t)
	m.seal = wire.NewSeal(make([]byte, secretSize))
	m.mu.Lock()
	defer m.mu.Unlock()
	l := m.leading()
	dropped := false
	joiner := streams(m, &peer{id: "joiner", stage: empty}, func(error) { dropped = true })
	o, _, _ := l.primary.Open(orderstate.Nonce{1}, 1, nil, l.now())
	m.own(o)
	order := func(size int) {
		o, _, _ := l.primary.Order(orderstate.Message{MessageID: orderstate.MessageID{Session: 1,
			SeqNum: orderstate.SeqNum(l.primary.Last())}, Size: size}, l.now())
		m.own(o)
		what, err := l.primary.Acknowledge("backup", 1, o.OrderNum)
		if err != nil {
			t.Fatal(err)
		}
		m.after(moved{Moved: what})
	}
	m.Memory.Replies.Add(memory)
	order(memory/16 - 1)
	if dropped || joiner.peer.stream == nil {
		t.Fatal("the joiner was dropped")
	}
	if order(1); !dropped {
		t.Error("half of the log's part is kept for a joiner")
	}
}

// What was queued for the followers of a primary that has handed over isn't kept by the backup that
// it is.
func TestNothingIsQueuedAfterAHandover(t *testing.T) {
	t.Parallel()
	m := leadingAlone(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	l := m.leading()
	joiner := streams(m, &peer{id: "joiner", stage: empty}, func(error) {})
	joiner.most, joiner.out.kept = memory, &m.Memory.Queues
	joiner.say(1 << 20)
	o, _, _ := l.primary.Open(orderstate.Nonce{1}, 1, nil, l.now())
	if _, err := l.primary.Acknowledge("backup", 1, o.OrderNum); err != nil {
		t.Fatal(err)
	}
	l.Succession.offers = true
	l.Succession.deposed()
	if m.following() == nil || m.Memory.Queues.Bytes() != 0 {
		t.Errorf("it is %T, and %d bytes are queued", m.role, m.Memory.Queues.Bytes())
	}
}
