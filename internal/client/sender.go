package client

import (
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// maxBatch is the size of a full batch: once this many frames are queued, they are sent at once.
const maxBatch = 128

// sender holds a stream's pending control messages and wakes the goroutine that sends them.
type sender struct {
	wake         chan struct{}      // capacity 1
	queued       int                // frames added since the last complete Take
	urgent       bool               // send without waiting to fill a batch
	ackEpoch     orderstate.Epoch   // epoch to acknowledge once the frames are resent; 0 if none
	orderRequest *pb.OrderRequest   // nil if none
	completed    *pb.CompletedCalls // nil if there is nothing to report
	ping         bool               // send a ping
	witness      uint64             // probe.stamp to echo, confirming the primary is down; 0 if none
	unreachable  uint64             // incarnation of a primary to report as unreachable; 0 if none
	tick         bool               // send a tick, from which the primary measures its lease
	lastTick     time.Duration      // when the last tick was sent
	streams      bool               // send the list of open streaming calls
	cancelled    []uint64           // IDs of canceled multiplexed calls
	discarded    []uint64           // seqNums of frames that the backup need not keep
	reads        []*call            // multiplexed read-only calls that have not been sent
	probes       []*pb.DeadlockProbe
}

// hasControl reports whether the session stream has anything to send besides requests and order
// entries: a query or a periodic message, a report of calls that have ended, or the answer to a
// backup that this client has lost the primary too (witness).
func (s *sender) hasControl() bool {
	hasRequest := s.orderRequest != nil || s.ping || s.tick || len(s.probes) > 0
	hasEndedCalls := s.completed != nil || s.streams || len(s.cancelled) > 0 || len(s.discarded) > 0
	return hasRequest || hasEndedCalls || s.witness != 0
}

func (s *sender) notify() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

func (s *sender) flush() {
	s.urgent = true
	s.notify()
}

// reportCompleted queues the list of completed calls, to be sent with the next batch.
func (s *sender) reportCompleted(completed *pb.CompletedCalls) {
	s.completed = completed
	s.notify()
}

// discard queues a seqNum for AttachRequest.discarded, unless the stream is too far behind.
//
// The backup then frees its copy of that request. One wakeup sends the whole list.
func (s *sender) discard(seqNum uint64) {
	if len(s.discarded) < maxOutstanding {
		s.discarded = append(s.discarded, seqNum)
	}
	if len(s.discarded) == 1 {
		s.notify()
	}
}

// requestOrder sends q immediately. A pending request for order entries is not replaced, because
// its response also reports which entries are stable.
func (s *sender) requestOrder(q *pb.OrderRequest) {
	if s.orderRequest == nil || s.orderRequest.Stable {
		s.orderRequest = q
	}
	s.flush()
}

// notifyFrame counts a new frame, and wakes the sender if a batch starts, fills or becomes urgent.
func (s *sender) notifyFrame(urgent bool) {
	s.queued++
	becomesUrgent := urgent && !s.urgent
	s.urgent = s.urgent || urgent

	if s.queued == 1 || s.queued == maxBatch || becomesUrgent {
		s.notify()
	}
}
