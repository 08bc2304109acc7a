package client

import (
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// batch is how many frames wait for no others.
const maxBatch = 128

// sender is when one stream's sender is to look, and what it is to say besides what its cursor
// finds.
type sender struct {
	wake         chan struct{}      // has room for one
	queued       int                // frames added since it last looked
	urgent       bool               // no lingering
	ackEpoch     orderstate.Epoch   // acknowledged, once all is flushed; 0: nothing new
	orderRequest *pb.OrderRequest   // nil: none
	completed    *pb.CompletedCalls // which calls have ended; nil: nothing new
	ping         bool               // ask the replica to answer
	witness      uint64             // the stamp of a probe to confirm; 0: none
	tick         bool               // send one
	lastTick     time.Duration      // when one was sent
	streams      bool               // say which streaming calls there are
	cancelled    []uint64           // calls that share the stream, and whose callers have gone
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

// tell lets it say which calls have ended, whenever it looks.
func (s *sender) reportCompleted(completed *pb.CompletedCalls) {
	s.completed = completed
	s.notify()
}

// ask lets it ask the replica, at once. What is stable the replica tells whoever asks for
// announcements, too.
func (s *sender) requestOrder(q *pb.OrderRequest) {
	if s.orderRequest == nil || s.orderRequest.Stable {
		s.orderRequest = q
	}
	s.flush()
}

// enqueued tells it that a frame was added.
func (s *sender) notifyFrame(urgent bool) {
	s.queued++
	wake := s.queued == 1 || s.queued == maxBatch || urgent && !s.urgent
	s.urgent = s.urgent || urgent
	if wake {
		s.notify()
	}
}
