package member

import (
	"testing"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
)

// The retry of an executed call can arrive while its session is over quota. ResourceExhausted would
// imply that the call was not executed, so the primary must request another retry instead.
func TestOrderedCallOverQuotaIsRetried(t *testing.T) {
	t.Parallel()
	m := newTestPrimary(t)
	pr := m.primary()
	m.mu.Lock()
	m.seal = wire.NewSeal(make([]byte, secretSize))
	o, _, _ := pr.state.Open(orderstate.Nonce{1}, 1, nil, pr.now())
	if _, err := pr.state.Acknowledge("backup", 1, o.OrderNum); err != nil {
		t.Fatal(err)
	}
	pr.state.Order(orderstate.Message{MessageID: orderstate.MessageID{Session: o.Session, SeqNum: 1}}, pr.now())
	token := m.clients.token(o.Session, orderstate.Nonce{1})
	for range MaxRPCsPerSession {
		if err := m.clients.acquireQuota(new(Request), o.Session); err != nil {
			t.Fatal(err)
		}
	}
	m.mu.Unlock()
	admit := func(q orderstate.SeqNum) error {
		_, err := new(Request).admit(m, &wire.Header{Session: o.Session, SeqNum: q, Outstanding: 1, DestEpoch: 1,
			Token: token}, 1)
		return err
	}
	if err := admit(1); err != ErrNotPrimary {
		t.Errorf("ordered call: got %v, want ErrNotPrimary", err)
	}
	wantCode(t, admit(2), codes.ResourceExhausted)
	h := wire.Header{Session: o.Session, SeqNum: 1, Outstanding: 1, DestEpoch: 1, Token: token}
	if _, err := m.AdmitStream(t.Context(), &h); err != ErrNotPrimary {
		t.Errorf("resumed streaming call: got %v, want ErrNotPrimary", err)
	}
	m.mu.Lock()
	pr.arriving[orderstate.MessageID{Session: o.Session, SeqNum: 2}] = nil
	m.mu.Unlock()
	if err := admit(2); err != ErrNotPrimary {
		t.Errorf("call with a pending attempt: got %v, want ErrNotPrimary", err)
	}
	m.mu.Lock()
	pr.serving = false
	m.mu.Unlock()
	if err := admit(2); err != ErrNotPrimary {
		t.Errorf("primary not serving yet: got %v, want ErrNotPrimary", err)
	}
}

// The test also checks that requests with a forged token do not use up the session's quota.
func TestPendingRPCsHaveGlobalAndSessionLimits(t *testing.T) {
	t.Parallel()
	m := newTestPrimary(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.seal = wire.NewSeal(make([]byte, secretSize))
	for n := range byte(20) {
		m.primary().state.Open(orderstate.Nonce{n}, 1, nil, m.primary().now())
	}
	enter := func(s orderstate.Session, bytes int) (*Request, error) {
		r := &Request{bytes: uint32(bytes)}
		nonce, _ := m.primary().state.History().Nonce(s)
		_, err := r.enter(t.Context(), m,
			&wire.Header{Session: s, SeqNum: 1, DestEpoch: 1, Token: m.clients.token(s, nonce)})
		return r, err
	}
	forged := wire.Header{Session: 1, SeqNum: 1, DestEpoch: 1, Token: 1}
	for range 2 * MaxRPCsPerSession {
		_, err := new(Request).enter(t.Context(), m, &forged)
		wantCode(t, err, codes.PermissionDenied)
	}
	var first *Request
	for n := range MaxRPCsPerSession {
		c, err := enter(1, 1)
		if err != nil {
			t.Fatalf("request %d: %v", n, err)
		}
		first = c
	}
	_, err := enter(1, 1)
	wantCode(t, err, codes.ResourceExhausted)
	m.clients.releaseQuota(first)
	m.clients.releaseQuota(first)
	if _, err := enter(1, 1); err != nil {
		t.Errorf("request after releasing quota: %v", err)
	}
	if _, err := enter(2, wire.MaxMessage); err != nil {
		t.Errorf("request of the maximum size: %v", err)
	}
	_, err = enter(2, 1)
	wantCode(t, err, codes.ResourceExhausted)
	if _, err := enter(3, 1<<20); err != nil {
		t.Errorf("request of another session: %v", err)
	}
	for s := orderstate.Session(4); m.clients.rpcs.n < maxRPCs; s++ {
		for range min(MaxRPCsPerSession, maxRPCs-m.clients.rpcs.n) {
			if _, err := enter(s, 0); err != nil {
				t.Fatal(err)
			}
		}
	}
	_, err = enter(20, 0)
	wantCode(t, err, codes.ResourceExhausted)
}
