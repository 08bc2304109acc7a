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

// crowded is a primary that leads alone, with as many sessions as a group may have.
func crowded(t *testing.T) *Member {
	t.Helper()
	m := leadingAlone(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.seal = wire.NewSeal(make([]byte, secretSize))
	m.leading().primary.Release("backup")
	for n := range maxSessions {
		o, _, _ := m.leading().primary.Open(orderstate.Nonce{byte(n), byte(n >> 8), 1}, 1, nil, m.leading().now())
		m.own(o)
		m.sources.bySession[o.Session] = &Attachment{m: m, session: o.Session, bound: true}
		m.sources.attached[m.sources.bySession[o.Session]] = struct{}{}
	}
	return m
}

// opens opens one more session.
func opens(t *testing.T, m *Member, n byte) error {
	t.Helper()
	a := &Attachment{m: m, nonce: orderstate.Nonce{n, n, 2}, out: newOutbox[pb.AttachResponse](nil, nil)}
	return a.Attach(t.Context())
}

// With 10,000 sessions whose sources are there, another one waits, and is refused; those that are
// there notice nothing.
func TestSessionsBeyondTheirBoundAreRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := crowded(t)
		began := time.Now()
		wantCode(t, opens(t, m, 1), codes.ResourceExhausted)
		if waited := time.Since(began); waited != reconcileTimeout {
			t.Errorf("after %v", waited)
		}
		if n := m.leading().primary.History().OpenSessions(); n != maxSessions {
			t.Errorf("%d sessions", n)
		}
	})
}

// The session that has been without a stream for longest ends early for one that is opened, and no
// other.
func TestOldestSessionEndsForAnother(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := crowded(t)
		for _, s := range []orderstate.Session{7, 3, 5} {
			time.Sleep(time.Second)
			m.sources.bySession[s].Detach()
		}
		time.Sleep(2 * time.Second)
		expire := func() {
			for _, s := range m.leading().Overdue() {
				m.leading().Expire(s)
			}
		}
		expire() // nobody wants their places
		synctest.Wait()
		go func() {
			for range 10 {
				time.Sleep(Reconnect / 2)
				expire()
			}
		}()
		if err := opens(t, m, 1); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		m.mu.Lock()
		defer m.mu.Unlock()
		h := m.role.history()
		if h.Known(7) || !h.Known(3) || !h.Known(5) || h.OpenSessions() != maxSessions {
			t.Errorf("known are 7: %v, 3: %v, 5: %v, of %d", h.Known(7), h.Known(3), h.Known(5), h.OpenSessions())
		}
	})
}

// Streams that wait for what never comes cost the others nothing: no turn wakes them, nor an
// opening that isn't theirs.
func TestWhoWaitsForASessionIsNotWoken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := leadingAlone(t)
		m.mu.Lock()
		m.leading().gate = false
		woken := 0
		for n := range 3 {
			go func() {
				m.mu.Lock()
				defer m.mu.Unlock()
				_ = m.sources.comes(t.Context(), orderstate.Nonce{byte(n)})
				woken++
			}()
		}
		m.mu.Unlock()
		synctest.Wait()
		m.mu.Lock()
		o, _, _ := m.leading().primary.Open(orderstate.Nonce{9}, 1, nil, m.leading().now())
		m.bells.waiting++
		m.own(o)
		m.bells.waiting--
		m.sources.opened(orderstate.Nonce{1})
		m.mu.Unlock()
		synctest.Wait()
		m.mu.Lock()
		if woken != 1 || len(m.sources.coming) != 2 {
			t.Errorf("%d were woken, %d nonces are waited for", woken, len(m.sources.coming))
		}
		m.mu.Unlock()
		time.Sleep(2 * lookAgain)
		m.mu.Lock()
		defer m.mu.Unlock()
		if woken != 3 || len(m.sources.coming) != 0 {
			t.Errorf("later %d were woken, %d nonces are waited for", woken, len(m.sources.coming))
		}
	})
}
