package member

import (
	"context"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

// predecessorTimeout limits how long a one-way call waits for its predecessor before the client
// must retry it. The waiting call may hold a stream or a quota that the predecessor needs.
const predecessorTimeout = time.Second

// awaitPredecessor waits until a request has been ordered, or can no longer be. It unlocks mu
// while it waits.
//
// A client does not wait between its one-way calls, so they can arrive out of order. id is the call
// that must be ordered before the caller's.
func (pr *Primary) awaitPredecessor(ctx context.Context, id orderstate.MessageID) error {
	// Fresh means that the predecessor is not ordered yet, and still can be.
	if pr.state.Classify(id, 0) != orderstate.Fresh {
		return nil
	}

	// Register the channel that is closed when id is ordered. There is only one for each id, so
	// first wake any earlier attempt of this call that is still waiting.
	pr.wakeSuccessor(id)
	wake := make(chan struct{})
	pr.successors[id] = wake
	timer := time.NewTimer(predecessorTimeout)
	defer timer.Stop()

	pr.m.mu.Unlock()
	select {
	case <-wake:
	case <-timer.C:
	case <-ctx.Done():
	case <-pr.Ctx.Done():
	}
	pr.m.mu.Lock()
	if pr.successors[id] == wake { // a later attempt may have replaced the channel
		delete(pr.successors, id)
	}

	// If the predecessor is still missing, the client must retry, or this call would overtake it.
	if pr.isOver() || pr.state.Classify(id, 0) == orderstate.Fresh {
		return WaitError(ctx)
	}
	return nil
}

// wakeSuccessor wakes the one-way call that waits for a request, if there is one.
func (pr *Primary) wakeSuccessor(id orderstate.MessageID) {
	if wake := pr.successors[id]; wake != nil {
		close(wake)
		delete(pr.successors, id)
	}
}
