package member

import (
	"context"
	"testing"

	"github.com/understudy-rpc/understudy/orderstate"
)

// endsSoon is a context that has ended when it is asked for the second time.
type lateCancelContext struct {
	context.Context
	asked int
}

func (c *lateCancelContext) Err() error {
	if c.asked++; c.asked > 1 {
		return context.Canceled
	}
	return nil
}

// An incarnation that ends while it takes over says so, at whatever moment: else it would lead
// without a primary's state, and panic with its mutex held, on which its end waits.
func TestTakeoverEndsWithItsIncarnation(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	bk := m.backup()
	state, err := bk.state.BeginTakeover(2, []orderstate.Replica{"peer#1"}, false)
	if err != nil {
		t.Fatal(err)
	}
	taking := &Takeover{m: m, former: bk, state: state, peers: peerSet{}, resending: map[orderstate.Session]bool{}}
	m.role = taking
	m.ctx = &lateCancelContext{Context: context.Background()}
	done := make(chan struct{})
	defer close(done)
	go func() {
		for { // until it has noticed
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
		t.Errorf("reconciled: %v, %v", pr, err)
	}
}
