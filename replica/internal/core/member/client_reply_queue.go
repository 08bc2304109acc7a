package member

import (
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// replyQueue holds the replies to multiplexed calls until their stream sends them.
//
// The queue accepts every reply, because it may be the only copy: the reply log omits reads, the
// changes of interceptors, and what exceeds its quota. To limit its memory, a full queue makes the
// client send new calls as RPCs, and it ends the stream of a client that does not read.
type replyQueue struct {
	small, large []queuedReply // the large ones are sent in chunks, so that they delay nothing else
	size         int           // bytes, which are also part of the send queue's size
	full         atomic.Bool   // size exceeds the stream's backlogLimit

	polled   bool          // the sender has asked for a message since the last checkReader
	polledAt time.Duration // run time at which checkReader last saw that, or at which the queue filled
	readAt   time.Duration // run time of the last recordReading that counted
}

type queuedReply struct {
	reply  *pb.Reply
	chunks []*pb.ReplyChunk // not sent yet
	size   int
}

// maxQueuedReplies limits the requests for an RPC that can pile up in a full queue.
const maxQueuedReplies = 2 * maxOutstanding

// IsFull reports whether so many replies wait for the client that new calls must be RPCs.
func (cs *SessionStream) IsFull() bool { return cs.replies.full.Load() }

// queueReply queues the reply to a multiplexed call. To bound memory, it ends the stream instead if
// the client has left too many replies unread.
func (cs *SessionStream) queueReply(r queuedReply) {
	q := &cs.replies
	if cs.IsFull() && len(q.small) >= maxQueuedReplies {
		cs.out.cancel(cs.errNotReading())
		return
	}

	// Large replies are sent in chunks from a separate queue, so that they do not delay small ones.
	if r.chunks == nil {
		q.small = append(q.small, r)
	} else {
		q.large = append(q.large, r)
	}
	cs.chargeReplies(r.size)

	// During a batch of calls, Uncork wakes the sender once at the end.
	if !cs.cork.active {
		signal(cs.out.wake)
	}
}

// chargeReplies adjusts the size of the queue. The argument may be negative.
func (cs *SessionStream) chargeReplies(bytes int) {
	q := &cs.replies
	q.size += bytes
	cs.out.addSize(bytes)

	isFull := q.size > 0 && q.size > cs.backlogLimit()

	// The timeout for a client that does not read starts when the queue becomes full.
	if wasFull := q.full.Swap(isFull); isFull && !wasFull {
		q.polledAt = cs.m.runTime()
	}
}

// cancelReplies removes the large replies to canceled calls.
func (cs *SessionStream) cancelReplies(callIDs []uint64) {
	q := &cs.replies
	if len(callIDs) == 0 || len(q.large) == 0 {
		return
	}
	slices.Sort(callIDs)
	q.large = slices.DeleteFunc(q.large, func(r queuedReply) bool {
		_, canceled := slices.BinarySearch(callIDs, r.reply.CallId)
		if canceled {
			cs.chargeReplies(-r.size)
		}
		return canceled
	})
}

// takeReplies moves queued replies to multiplexed calls into the stream's next message, with the
// order entries that they depend on. A large reply is sent one chunk per message, so that it does
// not delay the small ones. It reports whether another message should follow at once.
func (cs *SessionStream) takeReplies() (more bool) {
	q := &cs.replies
	q.polled = true // shows checkReader that the client is still reading
	if q.size == 0 {
		return false
	}

	// Each reply was safe to send when it was queued, so check only what applies to the whole
	// batch. errPending means that the primary's lease has expired since. Any other error means
	// that this replica is no longer the primary, and completeBatch then rejects the calls.
	decision := pendingOutput{Primary: cs.m.primary()}.checkSend(muxBatch)
	if errors.Is(decision, errPending) {
		cs.awaitLease()
		return false
	}

	// Take the small replies that fit in one message. The first may exceed that size on a stream
	// within this process, which has no chunks, and would block the queue if it were not taken.
	n := 0
	size := 0
	for _, r := range q.small {
		if n > 0 && size+r.size > wire.ChunkSize {
			break
		}
		size += r.size
		n++
	}
	batch := make([]*pb.Reply, n, n+1)
	for i := range batch {
		batch[i] = q.small[i].reply
	}
	q.small = slices.Delete(q.small, 0, n)

	// Take one chunk of the oldest large reply. The reply itself follows with its last chunk, or at
	// once if it is to be rejected.
	out := cs.out.message()
	if len(q.large) > 0 {
		r := &q.large[0]
		out.ReplyChunk = r.chunks[0]
		r.chunks = r.chunks[1:]
		if len(r.chunks) == 0 || decision != nil {
			batch = append(batch, r.reply)
			size += r.size
			q.large = slices.Delete(q.large, 0, 1)
		}
	}

	// completeBatch adds the header that the replies share. It returns the log positions (order
	// entries) that the client needs before it accepts them, and announce queues those.
	if len(batch) > 0 {
		cs.chargeReplies(-size)
		out.Replies = &pb.Replies{Replies: batch}
		if run := cs.completeBatch(out, decision); run.Count > 0 {
			cs.announce(run)
		}
	}
	if decision != nil { // a rejection has no content
		out.ReplyChunk = nil
	}
	return q.size > 0
}

// awaitLease makes sendHeld wake the stream's sender once the lease is renewed or lost.
func (cs *SessionStream) awaitLease() {
	h := &cs.m.held
	if h.needLease == nil {
		h.needLease = map[*SessionStream]struct{}{}
	}
	h.needLease[cs] = struct{}{}
}

// checkReader ends the stream if its queue is full and the client has stopped reading. A client
// that is still reading is not expired, because that would discard the replies.
func (cs *SessionStream) checkReader() {
	q := &cs.replies
	now := cs.m.runTime()

	// q.polled means that the sender has asked for a message since the last check, so flow control
	// is not blocking it.
	switch {
	case !cs.IsFull():
	case q.polled:
		q.polledAt = now
		cs.recordReading()
	case now-max(q.polledAt, q.readAt) > cs.m.Timeouts().ClientAck():
		cs.out.cancel(cs.errNotReading())
	}
	q.polled = false
}

// recordReading records that the client is reading from a full queue. On a slow link, flow control
// blocks the sender for seconds, so the client's own report counts too. It counts only for a
// limited time, or a client could hold the memory without reading.
func (cs *SessionStream) recordReading() {
	now := cs.m.runTime()
	if !cs.IsFull() || now-cs.replies.polledAt > cs.m.Timeouts().Session() {
		return
	}
	cs.replies.readAt = now

	// Cancel any pending expiry of the session for holding too much memory.
	if info := cs.m.clients.known[cs.session]; info != nil {
		info.reclaimAt = 0
	}
}

func (cs *SessionStream) errNotReading() error {
	return status.Errorf(codes.ResourceExhausted,
		"understudy: client is not reading: %d bytes are queued, and the quota is %d", cs.out.size, cs.backlogLimit())
}
