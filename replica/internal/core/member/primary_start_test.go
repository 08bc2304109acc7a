package member

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
)

// wakeCounter is a context that counts the calls of Err. A waiter makes one each time it wakes.
type wakeCounter struct {
	context.Context
	wakes atomic.Int64
}

func (c *wakeCounter) Err() error {
	c.wakes.Add(1)
	return c.Context.Err()
}

// A replay would otherwise cost the number of its entries times the number of waiters.
func TestReplayWakesNothingThatWaitsForItsEnd(t *testing.T) {
	t.Parallel()
	call := func(ctx context.Context, m *State) {
		_, _ = new(Request).awaitPrimary(ctx, m, &wire.Header{DestEpoch: 1})
	}
	client := func(ctx context.Context, m *State) {
		_ = m.clients.welcome(ctx, newBoundStream(m, 0), false)
	}
	execute := func(m *State) { m.notifyExecuted() }
	acknowledge := func(m *State) { m.notify(changes{Changes: orderstate.Changes{Stable: true}}) }

	for name, tc := range map[string]struct {
		wait func(context.Context, *State)
		step func(*State)
	}{
		"a call during execution":        {call, execute},
		"a call during acknowledgements": {call, acknowledge},
		"a client during execution":      {client, execute},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { checkSleepsUntilServing(t, tc.wait, tc.step) })
		})
	}
}

func checkSleepsUntilServing(t *testing.T, wait func(context.Context, *State), step func(*State)) {
	m := newTestPrimary(t)
	pr := m.primary()
	pr.serving = false
	pr.tail = new(orderstate.Tail)
	m.view.Primary = m.Self
	locked := func(f func()) {
		m.mu.Lock()
		defer m.mu.Unlock()
		f()
	}

	ctx := &wakeCounter{Context: t.Context()}
	var waiter sync.WaitGroup
	waiter.Go(func() { locked(func() { wait(ctx, m) }) })
	for range 100 {
		synctest.Wait()
		locked(func() { step(m) })
	}
	synctest.Wait()
	if wakes := ctx.wakes.Load(); wakes != 0 {
		t.Errorf("the waiter has woken %d times in 100 steps, want 0", wakes)
	}

	locked(func() {
		pr.serving = true
		m.notify(changes{state: true})
	})
	waiter.Wait()
	if ctx.wakes.Load() == 0 {
		t.Error("the waiter has not waited for the primary to serve")
	}
}
