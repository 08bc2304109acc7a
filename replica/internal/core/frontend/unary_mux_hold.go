package frontend

import (
	"sync"
	"time"
)

// holdTime is how long a replyHold delays a reply at most.
const holdTime = 3 * time.Millisecond

// A replyHold lets queued writes without keys share their messages and their writes to the journal.
// Such calls are too slow for a batch, which would also hide them from the lock table, where calls
// are shed and users take turns. So they keep their goroutines, and only their output waits.
//
// The stream is corked while every call that ends may wait. Any other call, for example a read,
// uncorks it for holdTime, which is usually enough for that call's acknowledgements to arrive.
type replyHold struct {
	out corker

	mu          sync.Mutex  // guards the fields below; acquired before the corker's lock
	timer       *time.Timer // nil unless the stream is corked
	hasReplies  bool        // a call has ended since the timer started
	pausedUntil time.Time
}

// observe is called when a call has ended, with the result of its method mayWait.
func (h *replyHold) observe(mayWait bool, now time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case !mayWait:
		h.pausedUntil = now.Add(holdTime)
		h.release()
	case h.timer != nil:
		h.hasReplies = true
	case !now.Before(h.pausedUntil):
		h.begin()
	}
}

// begin corks the stream for holdTime. The caller must hold h.mu.
func (h *replyHold) begin() {
	h.out.Cork()
	h.hasReplies = false

	var timer *time.Timer
	timer = time.AfterFunc(holdTime, func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		if h.timer != timer { // it was released while the timer was firing
			return
		}
		h.release()
		if h.hasReplies {
			h.begin()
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

// mayWait implements batchedCall. The hold at most doubles the delay of a call that has queued for
// holdTime, and must not use up the time that the lock table has left for the reply.
func (c *muxCall) mayWait(waited time.Duration, now time.Time) bool {
	m := c.invocation.Method
	isSerial := m != nil && !m.IsKeyed() && !m.ReadOnly
	hasTime := c.deadline.IsZero() || c.deadline.Sub(now) > 10*holdTime
	return isSerial && waited >= holdTime && hasTime
}
