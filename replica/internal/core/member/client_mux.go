package member

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// The client fetches a call's credentials before it assigns the sequence number, because one slow
// token would hold back all later calls. Each message lists the credentials of its own calls, so a
// reconnection or a cancellation leaves no table that could give a call another's token. The
// primary derives the principal for every call, and compares it with the one that the request
// embeds.
//
// Once the primary has begun to serve a multiplexed call, it cannot ask for a second attempt,
// because the reply log omits reads and the interceptors would run twice. It therefore bounds its
// memory before a call begins: while a user's queued replies exceed their quota, it asks for an RPC
// instead.

// checkCalls validates multiplexed calls. Their metadata must be in the same order as the frames.
func (cm *common) checkCalls(req *pb.AttachRequest, isLocal bool) error {
	// A call refers to its credentials by their position in the message, from 1; 0 means none.
	metadata := req.GetMetadata()
	for _, md := range metadata {
		if uint64(md.GetCredentials()) > uint64(len(req.GetCredentials())) {
			return fmt.Errorf("call %d refers to credentials that its message lacks", md.GetCallId())
		}
	}

	// A multiplexed call is one whole frame. Not every call has metadata, so walk both lists
	// together; anything left over belongs to no call.
	maxSize := wire.MaxMultiplexedSize(isLocal)
	for _, f := range req.GetFrames() {
		if f.GetRemainingBytes() > 0 || len(f.GetMessage()) > maxSize || f.GetGroup() != cm.group {
			return errors.New("invalid multiplexed call: the frame is incomplete, too large, or for another group")
		}
		if err := wire.CheckCall(f); err != nil {
			return err
		}
		if len(metadata) > 0 && metadata[0].GetCallId() == wire.CallID(f) {
			metadata = metadata[1:]
		}
	}
	if len(metadata) > 0 {
		return fmt.Errorf("metadata for call %d is out of order or matches no call", metadata[0].GetCallId())
	}
	return nil
}

// recordCalls checks that multiplexed calls belong to the session, and marks them as received.
func (cs *SessionStream) recordCalls(session orderstate.Session, calls []*pb.Frame) error {
	for _, f := range calls {
		if orderstate.Session(f.GetSession()) != session {
			return errors.New("multiplexed call belongs to another session")
		}
		cs.frames = max(cs.frames, orderstate.SeqNum(f.GetSeqNum()))
	}
	return nil
}

// MuxReply is the reply to a multiplexed call.
type MuxReply struct {
	Request *Request
	Reply   *pb.Reply

	chunks []*pb.ReplyChunk // the content of a large reply
	size   int              // the memory that the reply holds, in bytes
	waits  readWaits
}

func (r MuxReply) output() pendingOutput {
	o := r.Request.output(orderstate.OrderNum(r.Reply.OrderNum))
	o.readWaits = r.waits
	return o
}

// heldReplies are the replies to multiplexed calls that may not be sent yet. They need no
// goroutines: notify queues each one as soon as it may be.
type heldReplies struct {
	list     []heldReply
	needAcks bool // one of them waits for the backups, and not only for the local journal

	needLease map[*SessionStream]struct{} // the streams whose queued replies wait for the lease
}

type heldReply struct {
	MuxReply
	ctx context.Context
	to  *SessionStream
}

// Reply queues r now, or as soon as it may be sent. It does not block, and queues nothing once ctx
// has ended. r answers a multiplexed call, which is one that has arrived on the session's stream
// instead of as an RPC.
func (cs *SessionStream) Reply(ctx context.Context, r MuxReply) {
	// Split a large reply into chunks, so that it does not delay the small ones.
	r.size = sizeOfReply(r.Reply)
	if r.size > wire.ChunkSize && !cs.Local { // within a process, chunks would only cost a copy
		r.chunks = wire.SplitReply(r.Reply)
	}
	m := cs.m
	m.mu.Lock()
	defer m.mu.Unlock()

	// The reply to a read may have to wait for proof that no other primary has taken over. Begin
	// that now, after the handler has run.
	if r.Reply.OrderNum > 0 { // otherwise no handler has read the state
		r.waits = r.Request.beginReadWaits()
	}
	if cs.tryReply(ctx, r) {
		return
	}

	// The reply is not safe to send yet, so hold it. Ask the backups to acknowledge at once only if
	// some held reply waits for them, and not merely for the primary's lease, for example.
	m.held.list = append(m.held.list, heldReply{r, ctx, cs})
	m.held.needAcks = m.held.needAcks || !r.output().isReplicated()

	// requestCopies flushes the journal, and asks for those acknowledgements, which are otherwise
	// batched. During a batch of calls the stream is corked, and Uncork does that once for all.
	cs.cork.held = cs.cork.active
	if !cs.cork.active {
		m.requestCopies(m.held.needAcks)
	}
}

// sendHeld checks the replies to multiplexed calls that the primary is holding back until the
// backups or its journal have their entries. It queues those that may now be sent, and drops those
// of closed streams. It is called when replication advances, the role or the lease changes, or a
// stream closes.
func (m *State) sendHeld() {
	h := &m.held
	needAcks := false
	h.list = slices.DeleteFunc(h.list, func(r heldReply) bool {
		if r.to.tryReply(r.ctx, r.MuxReply) {
			return true
		}
		needAcks = needAcks || !r.output().isReplicated()
		return false
	})

	// A reply that waited only for the journal may now need the backups, for example because its
	// session has been detached. They acknowledge promptly only on request.
	if needAcks && !h.needAcks {
		m.wakeBackups()
	}
	h.needAcks = needAcks

	// needLease has the streams whose queued replies could not be sent because the primary lease
	// had expired. Wake their senders once it is renewed or the primary role has ended.
	for cs := range h.needLease {
		if cs.closed || !cs.m.isLeasePending() {
			signal(cs.out.wake)
			delete(h.needLease, cs)
		}
	}
}

// isLeasePending reports whether this replica is the primary, but must renew its lease to reply.
func (m *State) isLeasePending() bool {
	return errors.Is(pendingOutput{Primary: m.primary()}.checkSend(muxBatch), errPending)
}

// tryReply finishes a multiplexed call and returns true, unless its reply must still be held.
func (cs *SessionStream) tryReply(ctx context.Context, r MuxReply) bool {
	// A reply need not wait if its call was not admitted, it depends on no entry, or nobody will
	// read it.
	var decision error
	if r.Request.primary != nil && r.Reply.OrderNum > 0 && !cs.closed {
		decision = r.output().checkSend(muxReply)
	}
	if errors.Is(decision, errPending) {
		r.Request.acquire() // a held reply counts against its user's share
		return false
	}
	cs.finishCall(ctx, r, decision)
	return true
}

// finishCall queues the reply, or a rejection if decision is not nil.
func (cs *SessionStream) finishCall(ctx context.Context, r MuxReply, decision error) {
	r.Request.free()
	if cs.closed || ctx.Err() != nil { // send nothing after a cancellation, which may have caused the reply's error
		return
	}
	if decision != nil {
		r.Reply = &pb.Reply{CallId: r.Reply.CallId, RejectReason: pb.RejectReason_REJECT_REASON_NOT_PRIMARY}
		if rejected, ok := errors.AsType[*RejectedError](decision); ok {
			r.Reply.RejectReason = rejected.Reason
		}
		r.chunks = nil
		r.size = queuedOverhead
	}
	cs.queueReply(queuedReply{reply: r.Reply, chunks: r.chunks, size: r.size})
}

// cork is the state of a client's stream during a batch of multiplexed calls.
type cork struct {
	active bool
	held   bool // a reply of the batch is held
	push   bool // the backups need the order entries of the batch
}

// Cork stops the session's calls from waking the goroutines that send replies and order entries,
// until Uncork is called.
func (cs *SessionStream) Cork() {
	cs.m.mu.Lock()
	defer cs.m.mu.Unlock()
	cs.cork.active = true
}

// Uncork ends a batch of multiplexed calls, and sends the replies and order entries that were
// delayed so that the batch could share messages.
func (cs *SessionStream) Uncork() {
	cs.m.mu.Lock()
	defer cs.m.mu.Unlock()
	signal(cs.out.wake)
	cs.m.notify(changes{Changes: orderstate.Changes{Push: cs.cork.push}})

	// A reply of the batch still waits for the journal or the backups.
	if cs.cork.held {
		cs.m.requestCopies(cs.m.held.needAcks)
	}
	cs.cork = cork{}
}

// deferPush reports whether Uncork will push the order entries to the backups. cs may be nil.
func (cs *SessionStream) deferPush() bool {
	if cs == nil || !cs.cork.active {
		return false
	}
	cs.cork.push = true
	return true
}

// queuedOverhead is the memory usage of a queued reply, in bytes, excluding its content.
const queuedOverhead = 200

// MaxMultiplexed limits the multiplexed calls in progress on one stream. Further calls use RPCs.
const MaxMultiplexed = 1000

func sizeOfReply(r *pb.Reply) int {
	size := queuedOverhead + len(r.Message) + len(r.Status)
	for _, md := range [...][]*pb.MetadataEntry{r.Header, r.Trailer} {
		for _, e := range md {
			size += proto.Size(e)
		}
	}
	return size
}

// completeBatch adds the epoch and the lease to a batch of replies, and returns the order entries
// to send with them. If this replica is no longer the primary, it rejects the calls instead.
func (cs *SessionStream) completeBatch(out *pb.AttachResponse, decision error) (r orderstate.Run) {
	pr := cs.m.primary()
	if decision != nil {
		for i, r := range out.Replies.Replies {
			out.Replies.Replies[i] = &pb.Reply{CallId: r.CallId,
				RejectReason: pb.RejectReason_REJECT_REASON_NOT_PRIMARY}
		}
		out.Replies.Common = &pb.Header{SourceEpoch: uint64(cs.m.role.epoch())}
		return r
	}

	cs.announceRelay(pr)
	last := orderstate.OrderNum(0)
	for _, r := range out.Replies.Replies {
		last = max(last, orderstate.OrderNum(r.OrderNum))
		pr.Backups.followQuorum(cs, orderstate.OrderNum(r.OrderNum))
	}

	// The replies share one header, so the lease counts from the client's newest tick, and not from
	// the arrival of each request.
	h := wire.Header{OrderNum: last}
	h.SetLeaseRemaining(pr.lease.Expiry() - cs.ticks.at)
	p := pr.state
	cs.lastOrder = max(cs.lastOrder, last)
	cs.stableSent = p.Stable()
	out.Stable = uint64(p.Stable())
	out.StableEpoch = uint64(p.Epoch())
	if quorum := pr.Backups.tracker.Quorum(); quorum > p.Stable() {
		out.Quorum = uint64(quorum)
	}
	out.Replies.Common = &pb.Header{SourceEpoch: uint64(p.Epoch()), FirstOrderNum: uint64(p.First()),
		RequiredSet: p.RequiredVersion(), LeaseRemainingUs: uint64(h.LeaseRemainingUs), Tick: cs.ticks.newest}

	// The client accepts a reply only with all entries up to it (the order-before-reply rule).
	if last > 0 {
		r = p.Multicast(cs.session, cs.announced, last, nil)
	}
	return r
}
