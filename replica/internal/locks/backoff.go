package locks

import (
	"context"
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// minLockTimeout is how long the first attempt of a Backoff waits.
const minLockTimeout = 250 * time.Millisecond

// A Backoff acquires keys for background work, which no client waits for. A waiter blocks all later
// calls for its keys, so it must not wait for a holder that may be stuck. The zero value is ready
// for use by one goroutine.
type Backoff struct {
	timeout time.Duration       // of the last attempt, if it has failed
	slow    map[string]*Request // the holders that outlasted it, by one of their keys
}

// Acquire is like Table.Acquire, but fails if it has to wait for long. It then fails at once until
// the holders that it has waited for are gone. The next attempt waits twice as long, so that it
// succeeds eventually even if slow calls overlap.
func (b *Backoff) Acquire(ctx context.Context, t *Table, r *Request) error {
	if err := b.checkSlow(t); err != nil {
		return err
	}

	granted := make(chan struct{})
	r.withdraws = true
	if !t.AcquireFunc(r, func() { close(granted) }) {
		b.timeout = max(2*b.timeout, minLockTimeout)
		select {
		case <-granted:
		case <-time.After(b.timeout):
		case <-ctx.Done():
		}

		// Whatever has ended the wait, r has its keys unless it is still queued.
		if b.withdraw(t, r) {
			return fmt.Errorf("waiting for its keys for more than %v", b.timeout)
		}
	}

	*b = Backoff{}
	return nil
}

// withdraw is like Table.Cancel, and records the holders that r has waited for.
func (b *Backoff) withdraw(t *Table, r *Request) bool {
	t.mu.Lock()
	defer t.dispatchAndUnlock()
	b.slow = map[string]*Request{}
	for _, holder := range t.s.blockers(r) {
		b.slow[holder.keys()[0]] = holder
	}
	return t.s.withdraw(r, admission.Canceled)
}

// checkSlow fails if a request that outlasted the previous attempt still holds its key, because
// waiting for it again would only block other calls. It reads a request only while it is a holder,
// because its owner may reuse it afterwards.
func (b *Backoff) checkSlow(t *Table) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	for key, holder := range b.slow {
		if n := t.s.node(key); n != nil && n.holder == holder {
			return fmt.Errorf("waiting for a call of %s, which holds the key %.100q", holder.Method, key)
		}
		delete(b.slow, key)
	}
	return nil
}
