package member

import (
	"context"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

// Request is a request on its way through the primary, from when it is admitted until its reply may
// leave: a call's, or one of a stream's messages.
type Request struct {
	// Message is what is to be ordered. Admit says whose it is; whoever brings the request adds the
	// rest, if it is to have a turn (Member.Message). Without a seqNum it only reads.
	orderstate.Message

	received time.Duration
	leads    *Leading      // who has admitted it
	of       *knownSession // that it counts for; nil: none that is known here
	bytes    uint32        // that it counts for
	counts   bool          // it waits
	stable   bool          // at level Stable
	stage    passage
	GoesOn   bool // it is of a streaming call that has begun: it waits for replicas, where a call is refused
}

// passage is how far a request has come that is to be ordered.
type passage uint8

const (
	onItsWay passage = iota // to its turn
	ordered                 // this one, or a copy of it: its turn finishes (R7)
	gone                    // whoever brought it was done with it before: it won't be ordered
)

// This is what bounds the requests that wait at a replica: for its gate, for room, for their turns,
// or for their replies to leave.
const (
	maxRPCs          = 10_000
	MaxRPCsOfSession = 1_000 // and calls that share its stream
)

// waits counts a request of a session, or refuses it.
func (ss *sources) waits(r *Request, n orderstate.Session) error {
	size := int(r.bytes)
	of := ss.known[n]
	var own rpcs
	if of != nil {
		own = of.rpcs
	}
	if own.n >= MaxRPCsOfSession {
		return errSessionBusy
	}
	if ss.rpcs.n >= maxRPCs || size > 0 && !ss.m.Memory.Fits(own.bytes, size) {
		return errShare("%d RPCs of %d bytes wait for the session, and %d for all; a session may have %d, and an "+
			"eighth of the replica's memory (replica.Memory), or less while little is free: %d of %d bytes are taken",
			own.n, own.bytes, ss.rpcs.n, MaxRPCsOfSession, ss.m.Memory.Taken(), ss.m.Memory.Bound())
	}
	r.of = of
	ss.waitsOn(r)
	return nil
}

// waitsOn counts a request that can't be refused any more.
func (ss *sources) waitsOn(r *Request) {
	if r.counts {
		return
	}
	r.counts = true
	ss.rpcs.add(1, int(r.bytes))
	if r.of != nil {
		r.of.rpcs.add(1, int(r.bytes))
	}
	ss.counts()
}

// goesOn: a request doesn't wait any more.
func (ss *sources) goesOn(r *Request) {
	if !r.counts {
		return
	}
	r.counts = false
	ss.rpcs.add(-1, -int(r.bytes))
	if r.of != nil {
		r.of.rpcs.add(-1, -int(r.bytes))
	}
	ss.counts()
}

// counts tells the budget what is kept of requests. Whoever asks it for room has called this since
// that has changed.
func (ss *sources) counts() {
	memory, waiting := ss.m.Memory, ss.rpcs.bytes+ss.partial
	if h := ss.m.role.history(); h != nil {
		memory.Log.Set(h.Logged())
		memory.Shared(h.OpenSessions())
		waiting += h.Bytes() - h.Logged()
	}
	memory.Waiting.Set(waiting)
}

// rejectionMargin is the time reserved for a rejection to reach the caller before its deadline.
const rejectionMargin = 500 * time.Millisecond

// withQuotaTimeout limits a call's wait for memory. A deadline extends the limit, but the wait ends
// shortly before it: unlike DeadlineExceeded, a rejection proves that the call was not executed.
func withQuotaTimeout(ctx context.Context, limit time.Duration) (context.Context, context.CancelFunc) {
	if deadline, ok := ctx.Deadline(); ok {
		limit = max(limit, time.Until(deadline)-rejectionMargin)
	}
	return context.WithTimeout(ctx, limit)
}
