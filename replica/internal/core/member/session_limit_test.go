package member

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// sessionTest is a primary without backups, whose sessions are large so that few fill its memory.
type sessionTest struct {
	*State
	t      *testing.T
	nonces byte
}

func newSessionTest(t *testing.T) *sessionTest {
	m := newTestPrimary(t)
	m.seal = wire.NewSeal(make([]byte, secretSize))
	m.primary().state.Remove("backup")
	return &sessionTest{State: m, t: t}
}

func (m *sessionTest) open(host string) (*SessionStream, error) {
	m.nonces++
	ctx, cancel := context.WithCancelCause(m.t.Context())
	cs, _ := m.NewSessionStream(&pb.Hello{Nonce: append([]byte{1, m.nonces}, make([]byte, 14)...)},
		admission.User{Name: host}, memory/256, cancel)
	context.AfterFunc(ctx, cs.Detach)
	return cs, cs.Attach(ctx)
}

// fill opens sessions from host until one is rejected.
func (m *sessionTest) fill(host string) (all []*SessionStream) {
	for {
		cs, err := m.open(host)
		if err != nil {
			wantCode(m.t, err, codes.ResourceExhausted)
			cs.Detach()
			return all
		}
		all = append(all, cs)
	}
}

func (m *sessionTest) runPeriod() {
	time.Sleep(200 * time.Millisecond)
	m.BeginPeriodicUpdates()
	m.SendPeriodicUpdates(0, 1)
	synctest.Wait()
	for _, s := range m.primary().TakeExpiredSessions() {
		m.primary().Expire(s)
	}
}

func TestSessionsOfTheLargestHostAreExpired(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newSessionTest(t)
		largest := m.fill("noisy")
		second := m.fill("second")
		for i := range 3 {
			m.fill(fmt.Sprint("other", i))
		}
		before := len(m.fill("ada"))
		for range 10 {
			m.fill("ada")
			m.runPeriod()
		}
		known := func(cs *SessionStream) bool { return m.role.history().Known(cs.session) }
		if !known(largest[0]) || known(largest[len(largest)-1]) || !known(second[len(second)-1]) {
			t.Error("want only the newest sessions of the largest host to have expired")
		}
		if n := m.Executor.Ledger.Account(admission.User{Name: "ada"}).Bytes() / (memory / 256); n <= before+1 {
			t.Errorf("the newcomer had %d sessions, and has %d after the expiry", before, n)
		}
	})
}

// A disconnected session is still charged, but expires early if its host has many.
func TestReconnectingGainsNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newSessionTest(t)
		ada, _ := m.open("ada")
		for _, cs := range append(m.fill("noisy"), ada) {
			cs.Detach()
		}
		if n := len(m.fill("noisy")); n > 0 {
			t.Errorf("opened %d more sessions after disconnecting, want 0", n)
		}
		for range 6 {
			m.runPeriod()
		}
		if len(m.fill("noisy")) == 0 || !m.role.history().Known(ada.session) {
			t.Error("want only the sessions of the large host to expire early")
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

// A gateway uses one session for many principals.
func TestSharedSessionIsNotExpiredWithOnePrincipal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newSessionTest(t)
		gateway, _ := m.open("gateway")
		m.mu.Lock()
		noisy := m.clients.verify(gateway.session, "noisy")
		m.clients.verify(gateway.session, "ada")
		m.clients.verify(gateway.session, "noisy")
		m.mu.Unlock()
		noisy.Streams.Add(memory)
		for range 10 {
			m.runPeriod()
		}
		if !m.role.history().Known(gateway.session) {
			t.Error("the session was expired")
		}
	})
}

// gRPC unblocks a send only after the RPC's handler has returned.
func TestSendThatOutlastsItsRPCAbortsNoOtherStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newSessionTest(t)
		cs, _ := m.open("ada")
		header := wire.Header{Session: cs.session, DestEpoch: 1, Token: m.clients.token(cs.session, cs.nonce)}
		open := func() *StreamingCall {
			call, err := m.AdmitStream(t.Context(), &header, 1)
			if err != nil {
				t.Fatal(err)
			}
			if err := call.Verify(""); err != nil {
				t.Fatal(err)
			}
			return call
		}
		older := open()
		defer older.Close()
		newer := open()
		m.Executor.Ledger.OnGrowth = m.ReclaimEarly
		newer.Memory.Add(memory)
		if newer.Ctx.Err() == nil {
			t.Fatal("the stream that exceeds the limit was not aborted")
		}
		newer.Close()
		m.runPeriod()
		if older.Ctx.Err() != nil {
			t.Errorf("the older stream was aborted: %v", context.Cause(older.Ctx))
		}
	})
}

func TestPeriodicUpdatesSelectOnlyActiveSessions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newSessionTest(t)
		all := m.fill("host")
		if n := m.BeginPeriodicUpdates(); n != 0 {
			t.Errorf("%d of %d idle sessions were selected", n, len(all))
		}

		replied, uploading := all[0], all[1]
		replied.lastOrder = m.primary().stable()
		uploading.TakeInflow = func() int { return 1 << 20 }
		if n := m.BeginPeriodicUpdates(); n != 1 {
			t.Errorf("%d sessions were selected, want 1", n)
		}
		m.SendPeriodicUpdates(0, 1)
		if replied.Next().GetStable() == 0 || !uploading.Next().GetReceiving() {
			t.Error("an active session has received no update")
		}

		if n := m.BeginPeriodicUpdates(); n != 0 {
			t.Errorf("%d sessions were selected after their updates", n)
		}
	})
}
