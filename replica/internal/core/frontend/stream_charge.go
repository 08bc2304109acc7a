package frontend

import (
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

const (
	// sendQueueSize is the memory that gRPC holds for a stream whose receiver is not reading. It
	// queues 64 KiB before it blocks a send, and its buffer pool about doubles their size.
	sendQueueSize = 128 << 10

	// blockedSendTimeout is how long a send may take before it counts as blocked. gRPC does not
	// report the length of its queue, and the sends of a broadcast also wait for locks and for the
	// garbage collector.
	blockedSendTimeout = 10 * time.Millisecond

	// smallMessageSize is the size up to which the fixed charge of a stream covers a send that is
	// not blocked. A charge of its own would update the counters that all streams share twice.
	smallMessageSize = 512
)

// A sendCharge charges the memory of one stream's send: the message at once unless it is small, and
// the queue before it only if the send is blocked. It is safe for concurrent use.
type sendCharge struct {
	memory *admission.Holding // constant

	mu      sync.Mutex // guards the fields below; the member's mutex may follow it
	timer   *time.Timer
	charged int
	queue   int  // what the timer will charge
	blocked bool // the timer has charged it
}

// begin charges a send until end is called. The sizes are in bytes. queue estimates gRPC's buffers
// for a receiver that is not reading. They are charged only if the send blocks, and so is a small
// message, which saves updates of shared counters.
func (s *sendCharge) begin(message, queue int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.queue = queue
	if message <= smallMessageSize && queue > 0 { // a send without a queue never counts as blocked
		s.queue += message
	} else {
		s.charged += message
		s.memory.Add(message)
	}

	if s.timer == nil {
		s.timer = time.AfterFunc(blockedSendTimeout, s.chargeQueue)
	} else {
		s.timer.Reset(blockedSendTimeout)
	}
}

// chargeQueue runs when a send has taken so long that it counts as blocked, and charges the memory
// that gRPC has queued for the stream. s.queue is 0 if there is none, or the send has returned.
func (s *sendCharge) chargeQueue() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.queue == 0 {
		return
	}

	if !s.blocked {
		s.blocked = true
		s.memory.Block()
	}
	s.charged += s.queue
	s.memory.Add(s.queue)
	s.queue = 0
}

// end frees all that the send was charged. If chargeQueue has marked the stream as blocked, end
// clears that mark.
func (s *sendCharge) end() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.timer.Stop()
	s.queue = 0
	s.memory.Add(-s.charged)
	s.charged = 0
	if s.blocked {
		s.blocked = false
		s.memory.Unblock()
	}
}
