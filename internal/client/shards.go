package client

import (
	"cmp"
	"context"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A MovedError reports that the group does not own the slot of a call's keys. The call was not
// executed and never will be, so the caller may send it to another group as a new call.
type MovedError struct {
	// Status is the group's reply, or nil if the client has not needed one.
	Status error
}

func (e *MovedError) Error() string { return "the group does not own the slot" }

// errNoGroup fails the calls that wait for a group whose name turns out to be that of a sharded
// service.
var errNoGroup = new(MovedError)

// result returns the error of an accepted reply.
func (r *reply) result() error {
	if r.header != nil && r.header.Moved {
		return &MovedError{r.err}
	}
	return r.err
}

func (r *reply) isRetryable() bool { return r.header != nil && r.header.Retryable }

// joinLane makes a routed call wait for the previous one in its lane.
func (q *oneWayQueue) joinLane(o *OneWay) {
	if q.lanes == nil {
		q.lanes = map[int]chan struct{}{}
	}
	o.previous = cmp.Or(q.lanes[o.Lane], q.exclusive)
	o.finished = make(chan struct{})
	if o.Exclusive { // it becomes the newest call of every lane
		clear(q.lanes)
		q.exclusive = o.finished
		return
	}
	q.lanes[o.Lane] = o.finished
}

// leaveLane lets the next call in the lane proceed.
func (q *oneWayQueue) leaveLane(o *OneWay) {
	close(o.finished)
	if q.lanes[o.Lane] == o.finished {
		delete(q.lanes, o.Lane)
	}
	if q.exclusive == o.finished {
		q.exclusive = nil
	}
}

// AwaitTurn blocks until a one-way call may be sent through another Client without overtaking an
// earlier call of its slot. It calls waiting first if it has to block.
//
// Calls of one slot cannot be pipelined, because a group that is about to install the slot could
// answer the first with Moved and execute the second. A call that was accepted before the service
// was known to be sharded has no lane, so it excludes all others, as an exclusive one does.
func (cl *Client) AwaitTurn(o *OneWay, waiting func()) {
	o.markTried()
	if o.previous != nil {
		waiting()
		<-o.previous
	}
	cl.mu.Lock()
	defer cl.mu.Unlock()
	q := &cl.oneWay
	isTurn := func() bool {
		oldest := q.calls[0]
		bothHaveLanes := o.Routed && !o.Exclusive && oldest.Routed
		return oldest == o || bothHaveLanes
	}
	if !isTurn() {
		waiting()
		cl.awaitOneWay(context.Background(), isTurn) // the earlier calls finish if the Client is closed
	}
}

// A Position is how far a group has served a read-only stream. The zero value is the start.
type Position struct {
	outputs    uint64
	last       []byte        // the last message
	resumption pb.Resumption // of that message
}

// Position returns where another group must continue a stream that ended with a MovedError. ok is
// false if none can, because the handler has received messages, or cannot resume after its outputs.
func (st *Stream) Position() (p Position, ok bool) {
	st.client.mu.Lock()
	defer st.client.mu.Unlock()
	const opening = 1
	if st.accepted == 0 {
		return p, st.received <= opening
	}
	return Position{st.accepted, st.last, st.resumption}, st.call.isReadOnly() && st.canResume()
}

// HasOutputs reports whether the group has sent anything that Receive returns.
func (st *Stream) HasOutputs() bool {
	st.client.mu.Lock()
	defer st.client.mu.Unlock()
	return st.hasOutputs
}

// Unreceived returns the messages that the caller has sent on a stream that has a Position, and
// whether it has called Close.
func (st *Stream) Unreceived() (messages [][]byte, closed bool) {
	st.client.mu.Lock()
	defer st.client.mu.Unlock()
	for _, sent := range st.inputs {
		in, message, err := wire.ParseInput(sent.frame.Message)
		if err == nil && in.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE {
			messages = append(messages, message)
		}
	}
	return messages, st.closed
}
