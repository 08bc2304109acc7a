package frontend

import (
	"sync"
	"time"
)

const (
	// minHold is the shortest delay that is worth a timer.
	minHold = time.Millisecond
	// maxHold is how long a replyHold delays a reply at most.
	maxHold = 10 * time.Millisecond
	// holdPause is how long the stream stays uncorked after a call that must not wait. That is
	// usually enough for the acknowledgements of that call to arrive.
	holdPause = 3 * time.Millisecond
)

// A replyHold lets queued writes without keys share their messages and their writes to the journal.
// Such calls are too slow for a batch, which would also hide them from the lock table, where calls
// are shed and users take turns. So they keep their goroutines, and only their output waits.
//
// Each call that ends has a slack, and the stream is corked until the first slack is used up.
type replyHold struct {
	out corker

	mu          sync.Mutex    // guards the fields below; acquired before the corker's lock
	timer       *time.Timer   // nil unless the stream is corked
	until       time.Time     // when the timer fires
	next        time.Duration // the slack of the last call that has ended in this hold, or 0
	pausedUntil time.Time
}

// observe is called when a call with the given slack has ended.
func (h *replyHold) observe(slack time.Duration, now time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case slack < minHold:
		h.pausedUntil = now.Add(holdPause)
		h.release()
	case h.timer != nil:
		h.next = slack
		if slack < h.until.Sub(now) {
			h.until = now.Add(slack)
			h.timer.Reset(slack)
		}
	case !now.Before(h.pausedUntil):
		h.begin(slack)
	}
}

// begin corks the stream for d. The caller must hold h.mu.
func (h *replyHold) begin(d time.Duration) {
	h.out.Cork()
	h.until = time.Now().Add(d)
	h.next = 0

	var timer *time.Timer
	timer = time.AfterFunc(d, func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		if h.timer != timer { // it was released while the timer was firing
			return
		}
		h.release()

		// The queue is still moving, and its next reply would otherwise get a message of its own.
		if h.next > 0 {
			h.begin(h.next)
		}
	})
	h.timer = timer
}

// release sends the output that is held back. The caller must hold h.mu.
func (h *replyHold) release() {
	if h.timer != nil {
		h.timer.Stop()
		h.timer = nil
		h.out.Uncork()
	}
}

// slack implements batchedCall. A write without keys may wait for a third of the time that it has
// queued. A call whose deadline is near has less slack, because its reply needs that time.
func (c *muxCall) slack(waited time.Duration, now time.Time) time.Duration {
	if m := c.invocation.Method; m == nil || m.IsKeyed() || m.ReadOnly {
		return 0
	}
	slack := min(waited/3, maxHold)
	if !c.deadline.IsZero() {
		slack = min(slack, c.deadline.Sub(now)/10)
	}
	return slack
}
