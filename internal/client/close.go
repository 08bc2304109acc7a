package client

import (
	"slices"
	"time"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// AwaitStable waits until every in-sync replica holds the log entries behind all replies delivered
// so far. Until then a new primary may need this client to resend them. It returns false on timeout
// or data loss, or if no stream is left: a closing connection cannot open new ones.
func (cl *Client) AwaitStable(timeout time.Duration) bool {
	cl.mu.Lock()
	defer cl.mu.Unlock()

	// target is the last delivered entry that is not known to be stable, or 0 if there is none. At
	// Stable, each reply has already waited for the backups.
	s := cl.session
	target := s.order.Accepted()
	if target == 0 || cl.level == pb.Level_LEVEL_STABLE {
		return true
	}

	// Send the backups every request now, instead of waiting for a batch or for the primary's
	// relay.
	s.closing = make(chan struct{}, 1)
	s.fanOut(s.frames.next()-1, true)
	for _, l := range cl.links {
		if l.up && l.session == s {
			l.sender.flush()
		}
	}

	timer := time.NewTimer(timeout)
	defer timer.Stop()
	var requested orderRequest
	for timedOut := false; s.endErr == nil; {
		if s.order.Accepted() == 0 || s.order.Stable() >= target {
			return true
		}
		if timedOut || !slices.ContainsFunc(cl.links, func(l *Link) bool { return l.up }) {
			return false
		}

		// Ask the primary how far the log is replicated. It responds only once per request, so ask
		// again whenever that position or the epoch changes.
		if q := (orderRequest{epoch: s.knownEpoch, held: s.order.Stable()}); q != requested &&
			s.sendOrderRequest(&pb.OrderRequest{Epoch: uint64(s.order.Epoch()), Stable: true}) {
			requested = q
		}

		cl.mu.Unlock()
		select {
		case <-s.closing: // the stable point may have advanced, or a stream has ended
		case <-s.ended:
		case <-timer.C:
			timedOut = true
		}
		cl.mu.Lock()
	}
	return false
}
