package member

import (
	"context"
	"testing"

	"github.com/understudy-rpc/understudy/orderstate"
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
