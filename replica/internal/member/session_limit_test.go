package member

import (
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// newFullPrimary returns a primary without backups that has maxSessions connected sessions.
func newFullPrimary(t *testing.T) *Member {
	t.Helper()
	m := newTestPrimary(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.seal = wire.NewSeal(make([]byte, secretSize))
	m.primary().state.Release("backup")
	for n := range maxSessions {
		o, _, _ := m.primary().state.Open(orderstate.Nonce{byte(n), byte(n >> 8), 1}, 1, nil, m.primary().now())
		m.executeControl(o)
		m.clients.bySession[o.Session] = &ClientStream{m: m, session: o.Session, bound: true}
		m.clients.attached[m.clients.bySession[o.Session]] = struct{}{}
	}
	return m
}

func openSession(t *testing.T, m *Member, n byte) error {
	t.Helper()
	cs := &ClientStream{m: m, nonce: orderstate.Nonce{n, n, 2}, out: newSendQueue[pb.AttachResponse](nil, nil)}
	return cs.Attach(t.Context())
}

// With 10,000 connected sessions, a new one waits and is then rejected. The others stay open.
func TestSessionOverLimitIsRejected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newFullPrimary(t)
		began := time.Now()
		wantCode(t, openSession(t, m, 1), codes.ResourceExhausted)
		if waited := time.Since(began); waited != defaults.Reconcile() {
			t.Errorf("rejected after %v, want the reconcile timeout", waited)
		}
		if n := m.primary().state.History().OpenSessions(); n != maxSessions {
			t.Errorf("got %d sessions, want maxSessions", n)
		}
	})
}

// Exactly one session expires early for each new session.
func TestLongestDisconnectedSessionExpiresAtLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newFullPrimary(t)
		for _, s := range []orderstate.Session{7, 3, 5} {
			time.Sleep(time.Second)
			m.clients.bySession[s].Detach()
		}
		time.Sleep(2 * time.Second)
		expire := func() {
			for _, s := range m.primary().TakeExpiredSessions() {
				m.primary().Expire(s)
			}
		}
		expire() // no effect, because no new session is waiting
		synctest.Wait()
		go func() {
			for range 10 {
				time.Sleep(RetryInterval / 2)
				expire()
			}
		}()
		if err := openSession(t, m, 1); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		m.mu.Lock()
		defer m.mu.Unlock()
		h := m.role.history()
		if h.Known(7) || !h.Known(3) || !h.Known(5) || h.OpenSessions() != maxSessions {
			t.Errorf("open: 7=%v 3=%v 5=%v, %d in total; want only 7 expired",
				h.Known(7), h.Known(3), h.Known(5), h.OpenSessions())
		}
	})
}

// A stream that waits for its session is not woken by other entries or other sessions.
func TestSessionWaiterIgnoresUnrelatedEvents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newTestPrimary(t)
		m.mu.Lock()
		m.primary().serving = false
		woken := 0
		for n := range 3 {
			go func() {
				m.mu.Lock()
				defer m.mu.Unlock()
				_ = m.clients.awaitSession(t.Context(), orderstate.Nonce{byte(n)})
				woken++
			}()
		}
		m.mu.Unlock()
		synctest.Wait()
		m.mu.Lock()
		o, _, _ := m.primary().state.Open(orderstate.Nonce{9}, 1, nil, m.primary().now())
		m.signals.waiting++
		m.executeControl(o)
		m.signals.waiting--
		m.clients.notifyOpened(orderstate.Nonce{1})
		m.mu.Unlock()
		synctest.Wait()
		m.mu.Lock()
		if woken != 1 || len(m.clients.waiters) != 2 {
			t.Errorf("got %d woken and %d waiting, want 1 and 2", woken, len(m.clients.waiters))
		}
		m.mu.Unlock()
		time.Sleep(2 * sessionPollInterval)
		m.mu.Lock()
		defer m.mu.Unlock()
		if woken != 3 || len(m.clients.waiters) != 0 {
			t.Errorf("after the poll interval: got %d woken and %d waiting, want 3 and 0",
				woken, len(m.clients.waiters))
		}
	})
}
