package nested

import (
	"container/list"
	"iter"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/retry"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Limits of the outbox. Sizes include the method and the metadata.
const (
	maxOneWayBytes = 1 << 20  // one call
	maxQueueCalls  = 8192     // calls to one group
	maxQueueBytes  = 16 << 20 // calls to one group
	maxOutboxBytes = 64 << 20 // all calls
)

// outbox holds one-way calls from when a handler makes them until the callee has executed them.
type outbox struct {
	queues      map[string]*queue // by target; never empty
	byID        map[CallID]*list.Element
	uncommitted map[uint64][]*message // by turn
	bytes       int
	memory      *budget.Account // may be nil
}

// queue holds the calls to one group, in log order.
type queue struct {
	messages list.List
	bytes    int
}

type message struct {
	id        CallID
	call      *pb.OneWayCall // immutable
	committed bool
	backoff   retry.Backoff // not replicated; zero unless the call has failed temporarily
}

func (m *message) toProto() *pb.OneWayCall {
	c := m.call
	return &pb.OneWayCall{Call: c.GetCall(), Target: c.GetTarget(), Method: c.GetMethod(), Message: c.GetMessage(),
		Metadata: c.GetMetadata(), Committed: m.committed, Group: c.GetGroup(), PostedAt: c.GetPostedAt()}
}

// checkQuota returns an error if call does not fit. Only the primary checks, because the usage
// depends on how far concurrent turns have run.
//
// A handler whose request comes from an outbox has twice the limits. Otherwise full outboxes whose
// calls post callbacks would wait for each other.
func (o *outbox) checkQuota(call *pb.OneWayCall, fromOutbox bool) error {
	size, q, n := proto.Size(call), o.queues[call.GetTarget()], 1
	if q == nil {
		q = new(queue)
	}
	if fromOutbox {
		n = 2
	}
	switch {
	case size > maxOneWayBytes:
		return status.Errorf(codes.ResourceExhausted,
			"understudy: call %s: a handler's one-way call has %d bytes (limit %d)",
			call.GetMethod(), size, maxOneWayBytes)
	case q.messages.Len() >= n*maxQueueCalls || q.bytes+size > n*maxQueueBytes || o.bytes+size > n*maxOutboxBytes:
		return status.Errorf(codes.ResourceExhausted,
			"understudy: call %s: the outbox is full: %d calls wait for group %q, and %d bytes for all groups",
			call.GetMethod(), q.messages.Len(), call.GetTarget(), o.bytes)
	}
	return nil
}

func (o *outbox) add(call *pb.OneWayCall) {
	if o.byID == nil {
		o.queues, o.byID, o.uncommitted = map[string]*queue{}, map[CallID]*list.Element{}, map[uint64][]*message{}
	}
	m := &message{id: idFromProto(call.GetCall()), call: call, committed: call.GetCommitted()}
	o.remove(m.id)
	q := o.queues[call.GetTarget()]
	if q == nil {
		q = new(queue)
		o.queues[call.GetTarget()] = q
	}
	size := proto.Size(call)
	o.byID[m.id], q.bytes, o.bytes = q.messages.PushBack(m), q.bytes+size, o.bytes+size
	o.memory.Add(size)
	if !m.committed {
		o.uncommitted[m.id.Turn] = append(o.uncommitted[m.id.Turn], m)
	}
}

// remove deletes a call. On a backup this can precede the end of its turn.
func (o *outbox) remove(id CallID) {
	e := o.byID[id]
	if e == nil {
		return
	}
	call := e.Value.(*message).call
	q, size := o.queues[call.GetTarget()], proto.Size(call)
	q.bytes, o.bytes = q.bytes-size, o.bytes-size
	o.memory.Add(-size)
	delete(o.byID, id)
	if q.messages.Remove(e); q.messages.Len() == 0 {
		delete(o.queues, call.GetTarget())
	}
}

func (o *outbox) takeUncommitted(turn uint64) []*message {
	messages := o.uncommitted[turn]
	delete(o.uncommitted, turn)
	return messages
}

// all iterates over the calls to target, oldest first.
func (o *outbox) all(target string) iter.Seq[*message] {
	return func(yield func(*message) bool) {
		if q := o.queues[target]; q != nil {
			for e := q.messages.Front(); e != nil && yield(e.Value.(*message)); {
				e = e.Next()
			}
		}
	}
}
