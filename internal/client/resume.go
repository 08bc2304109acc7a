package client

import "sync"

// resuming counts the multiplexed calls that have been woken but have not run yet. Their callers
// are likely to call again at once, so a batch that waits for them is larger.
type resuming struct {
	mu   sync.Mutex // guards the fields below
	n    int
	done chan struct{} // closed when n reaches 0; nil without waiters
}

func (r *resuming) add(delta int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.n += delta
	if r.n == 0 && r.done != nil {
		close(r.done)
		r.done = nil
	}
}

// AwaitCallers waits until the callers that a batch of replies has woken are running. It depends
// only on the Go scheduler, and not on the network or on user code.
func (l *Link) AwaitCallers() {
	r := &l.client.resuming
	r.mu.Lock()
	if r.n > 0 && r.done == nil {
		r.done = make(chan struct{})
	}
	done := r.done
	r.mu.Unlock()
	if done != nil {
		<-done
	}
}

// resume wakes the call's goroutine because the attempt has a verdict.
//
// attempt.blocked is set while a multiplexed call waits. It then counts as resuming until it runs,
// so that the next batch can wait for its caller's next request.
func (c *call) resume() {
	if c.attempt.blocked {
		c.attempt.blocked = false
		c.session.client.resuming.add(1)
	}
	notify(c.wake)
}
