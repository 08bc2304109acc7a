package member

import (
	"cmp"
	"errors"
	"strings"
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
	m.clients.known[o.Session].own.Calls.Add(memory)
	m.mu.Unlock()
	admit := func(q orderstate.SeqNum) error {
		_, err := new(Request).admit(m, &wire.Header{Session: o.Session, SeqNum: q, Outstanding: 1, DestEpoch: 1,
			Token: token}, 1)
		return err
	}
	if err := admit(1); !errors.Is(err, ErrNotPrimary) {
		t.Errorf("ordered call: got %v, want ErrNotPrimary", err)
	}
	wantCode(t, admit(2), codes.ResourceExhausted)
	h := wire.Header{Session: o.Session, SeqNum: 1, Outstanding: 1, DestEpoch: 1, Token: token}
	if _, err := m.AdmitStream(t.Context(), &h, 1); !errors.Is(err, ErrNotPrimary) {
		t.Errorf("resumed streaming call: got %v, want ErrNotPrimary", err)
	}
	m.mu.Lock()
	pr.arriving[orderstate.MessageID{Session: o.Session, SeqNum: 2}] = nil
	m.mu.Unlock()
	if err := admit(2); !errors.Is(err, ErrNotPrimary) {
		t.Errorf("call with a pending attempt: got %v, want ErrNotPrimary", err)
	}
	m.mu.Lock()
	pr.serving = false
	m.mu.Unlock()
	if err := admit(2); !errors.Is(err, ErrNotPrimary) {
		t.Errorf("primary not serving yet: got %v, want ErrNotPrimary", err)
	}
}

// newShareTest returns a primary with sessions 1 to n, and a function that admits a read with a
// claimed principal and a size.
func newShareTest(t *testing.T, n byte) (*State, func(orderstate.Session, string, int) (*Request, error)) {
	m := newTestPrimary(t)
	m.seal = wire.NewSeal(make([]byte, secretSize))
	m.primary().state.Remove("backup")
	for i := range n {
		m.primary().state.Open(orderstate.Nonce{1, i}, 1, nil, m.primary().now())
	}
	return m, func(s orderstate.Session, claim string, bytes int) (*Request, error) {
		r := new(Request)
		nonce, _ := m.primary().state.History().Nonce(s)
		h := wire.Header{Session: s, DestEpoch: 1, Token: m.clients.token(s, nonce)}
		_, err := m.Admit(t.Context(), r, &h, claim, bytes)
		return r, err
	}
}

func TestSessionsOfAPrincipalHaveOneShare(t *testing.T) {
	t.Parallel()
	m, admit := newShareTest(t, 10)
	fill := func(s orderstate.Session, principal string) (calls int) {
		for ; ; calls++ {
			r, err := admit(s, principal, 1<<20)
			if err == nil {
				if err = r.Verified(principal, true); err != nil {
					m.Reject(r)
				}
			}
			if err != nil {
				wantCode(t, err, codes.ResourceExhausted)
				return calls
			}
		}
	}
	first := fill(1, "noisy")
	for s := range orderstate.Session(8) {
		if n := fill(s+2, "noisy"); n > 0 || first < memory>>20/2 {
			t.Errorf("the first session had %d calls admitted, and another %d; want many and 0", first, n)
		}
	}
	if fill(10, "ada") == 0 {
		t.Error("another principal found no room")
	}
}

func TestUnverifiedCallsDoNotUseAnothersShare(t *testing.T) {
	t.Parallel()
	m, admit := newShareTest(t, 2)
	ada, err := admit(1, "ada", 1)
	if err = cmp.Or(err, ada.Verified("ada", true)); err != nil {
		t.Fatal(err)
	}
	_, err = new(Request).admit(m, &wire.Header{Session: 1, DestEpoch: 1, Token: 1}, 1<<20)
	wantCode(t, err, codes.PermissionDenied)
	for err = nil; err == nil; {
		_, err = admit(2, "ada", 1<<20)
	}
	if _, err := admit(1, "ada", 1<<20); err != nil || ada.account.Load().Bytes() != 1+1<<20 {
		t.Errorf("ada holds %d bytes, and her call got %v; want only her own", ada.account.Load().Bytes(), err)
	}
}

func TestLockNodesAreCharged(t *testing.T) {
	t.Parallel()
	_, admit := newShareTest(t, 1)
	r, err := admit(1, "", 1)
	if err = cmp.Or(err, r.chargeKeys([]string{strings.Repeat("a/", 63)})); err != nil {
		t.Fatal(err)
	}
	if n := r.account.Load().Bytes(); n != 1+64*lockNodeBytes {
		t.Errorf("the call holds %d bytes, want those of 64 nodes", n)
	}
}
