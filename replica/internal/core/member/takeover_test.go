package member

import (
	"context"
	"testing"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// lateCancelContext is a context whose Err reports cancellation from its second call on.
type lateCancelContext struct {
	context.Context
	asked int
}

func (c *lateCancelContext) Err() error {
	c.asked++
	if c.asked > 1 {
		return context.Canceled
	}
	return nil
}

// Reconcile must return an error whenever the incarnation ends. Otherwise its caller would use a
// nil Primary and panic with the mutex held, which blocks shutdown.
func TestTakeoverEndsWithItsIncarnation(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	bk := m.backup()
	state, err := bk.state.BeginTakeover(2, []orderstate.Replica{"peer#1"}, false)
	if err != nil {
		t.Fatal(err)
	}
	taking := &Takeover{m: m, former: bk, state: state, resending: map[orderstate.Session]bool{}}
	m.role = taking
	m.ctx = &lateCancelContext{Context: context.Background()}
	done := make(chan struct{})
	defer close(done)
	go func() {
		for { // keep waking Reconcile
			select {
			case <-done:
				return
			default:
				m.mu.Lock()
				m.notify(changes{state: true})
				m.mu.Unlock()
			}
		}
	}()
	if pr, _, err := taking.Reconcile(nil); pr != nil || err == nil {
		t.Errorf("Reconcile = %v, %v; want nil and an error", pr, err)
	}
}

// Each wake-up makes Reconcile scan all sessions, so one for each client would take quadratic time.
func TestOnlyTheLastAwaitedClientWakesATakeover(t *testing.T) {
	t.Parallel()
	const clients = 10
	for _, awaited := range []int{clients, 0} {
		m := newTestBackup(t)
		taking, _, err := m.BeginTakeover(Election{Epoch: 2})
		if err != nil {
			t.Fatal(err)
		}
		taking.awaited = awaited
		for i := 1; i <= clients; i++ {
			changed := m.signals.changed
			cs := newBoundStream(m, orderstate.Session(i))
			if err := cs.Receive(&pb.AttachRequest{AcknowledgedEpoch: 2, Tick: 1}); err != nil {
				t.Fatal(err)
			}
			if woken := m.signals.changed != changed; woken != (i == awaited) {
				t.Errorf("client %d of %d awaited: woken = %t", i, awaited, woken)
			}
		}
	}
}

// A client can announce the new epoch to a backup before the new primary does.
func TestClientOfANewerEpochIsNotProbed(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	m.Suspect(m.knownPrimary)
	for epoch, want := range map[uint64]bool{1: true, 2: false} {
		cs := newBoundStream(m, 1)
		if err := cs.Receive(&pb.AttachRequest{AcknowledgedEpoch: epoch}); err != nil {
			t.Fatal(err)
		}
		if probed := cs.Next().GetProbe() != nil; probed != want {
			t.Errorf("client of epoch %d: probed = %t, want %t", epoch, probed, want)
		}
	}
}

func newBoundStream(m *State, s orderstate.Session) *SessionStream {
	return &SessionStream{m: m, session: s, bound: true, out: newSendQueue[pb.AttachResponse](nil, nil)}
}
