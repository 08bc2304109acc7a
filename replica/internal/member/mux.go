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

// checkCalls validates multiplexed calls. Their metadata must be in the same order as the frames.
func (cm *common) checkCalls(frames []*pb.Frame, metadata []*pb.CallMetadata) error {
	for _, f := range frames {
		if f.GetRemainingBytes() > 0 || len(f.GetMessage()) > wire.MaxInMessage || f.GetGroup() != cm.group {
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
func (cs *ClientStream) recordCalls(session orderstate.Session, calls []*pb.Frame) error {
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
	Request   *Request
	Reply     *pb.Reply
	Fetchable bool // the client can also obtain the reply with an RPC
}

func (r MuxReply) output() pendingOutput {
	return r.Request.output(orderstate.OrderNum(r.Reply.OrderNum))
}

// TryReply queues r if it may be released now. Otherwise it returns false, and the caller must pass
// r to AwaitReplies. It queues nothing if ctx has ended.
func (cs *ClientStream) TryReply(ctx context.Context, r MuxReply) bool {
	cs.m.mu.Lock()
	defer cs.m.mu.Unlock()
	return cs.tryReply(ctx, r)
}

// AwaitReplies queues each reply as soon as it may be released. It modifies held.
func (cs *ClientStream) AwaitReplies(ctx context.Context, held []MuxReply) {
	cs.m.mu.Lock()
	defer cs.m.mu.Unlock()
	released := func() bool {
		held = slices.DeleteFunc(held, func(r MuxReply) bool { return cs.tryReply(ctx, r) })
		return len(held) == 0
	}
	needsBackups := func() bool {
		return slices.ContainsFunc(held, func(r MuxReply) bool { return !r.output().isReplicated() })
	}
	if cs.m.awaitCopies(ctx, released, needsBackups) != nil {
		for _, r := range held {
			cs.finishCall(ctx, r, ErrNotPrimary)
		}
	}
}

func (cs *ClientStream) tryReply(ctx context.Context, r MuxReply) bool {
	var decision error
	if r.Request.primary != nil && r.Reply.OrderNum > 0 {
		decision = r.output().release(muxReply)
	}
	if errors.Is(decision, errPending) {
		cs.m.clients.chargeQuota(r.Request)
		return false
	}
	cs.finishCall(ctx, r, decision)
	return true
}

// finishCall queues the reply, or a rejection if decision is not nil.
func (cs *ClientStream) finishCall(ctx context.Context, r MuxReply, decision error) {
	cs.m.clients.releaseQuota(r.Request)
	if cs.closed || ctx.Err() != nil { // send nothing after a cancellation, which may have caused the reply's error
		return
	}
	if decision != nil {
		r.Reply = &pb.Reply{CallId: r.Reply.CallId, RejectReason: pb.RejectReason_REJECT_REASON_NOT_PRIMARY}
		if rejected, ok := decision.(*RejectedError); ok {
			r.Reply.RejectReason = rejected.Reason
		}
	}
	cs.queueReply(r.Reply, r.Fetchable)
}

func (cs *ClientStream) queueReply(reply *pb.Reply, fetchable bool) {
	size := sizeOfReply(reply)
	if fetchable && cs.out.size+size > cs.m.Memory.ReplyQuota() {
		reply, size = &pb.Reply{CallId: reply.CallId, FetchByRpc: true}, queuedOverhead // the queue is full
	}
	if !cs.reserve(size, muxQueueReserve) {
		return
	}
	out := cs.out.message()
	if !cs.cork.active {
		signal(cs.out.wake)
	}
	if out.Replies == nil {
		out.Replies = new(pb.Replies)
	}
	out.Replies.Replies = append(out.Replies.Replies, reply)
}

// cork is the state of a client's stream during a batch of multiplexed calls.
type cork struct {
	active bool
	push   bool // the backups need the order entries of the batch
}

// Cork stops the session's calls from waking the goroutines that send replies and order entries,
// until Uncork is called.
func (cs *ClientStream) Cork() {
	cs.m.mu.Lock()
	defer cs.m.mu.Unlock()
	cs.cork.active = true
}

// Uncork sends what Cork has held back.
func (cs *ClientStream) Uncork() {
	cs.m.mu.Lock()
	defer cs.m.mu.Unlock()
	signal(cs.out.wake)
	cs.m.notify(changes{Changes: orderstate.Changes{Push: cs.cork.push}})
	cs.cork = cork{}
}

// deferPush reports whether Uncork will push the order entries to the backups. cs may be nil.
func (cs *ClientStream) deferPush() bool {
	if cs == nil || !cs.cork.active {
		return false
	}
	cs.cork.push = true
	return true
}

// queuedOverhead is the memory usage of a queued reply, in bytes, excluding its content.
const queuedOverhead = 200

// muxQueueReserve is extra queue capacity for one empty reply per pending call.
const muxQueueReserve = MaxRPCsPerSession * queuedOverhead

func sizeOfReply(r *pb.Reply) int {
	size := queuedOverhead + len(r.Message) + len(r.Status)
	for _, md := range [...][]*pb.MetadataEntry{r.Header, r.Trailer} {
		for _, e := range md {
			size += proto.Size(e)
		}
	}
	return size
}

// releaseBatch adds the epoch and the lease to a batch of replies, and returns the order entries to
// send with them. Without a valid lease it rejects the calls, and the client retries them as RPCs.
func (cs *ClientStream) releaseBatch(out *pb.AttachResponse) (r orderstate.Run) {
	pr := cs.m.primary()
	if (pendingOutput{Primary: pr}).release(muxBatch) != nil { // waiting would block the whole session stream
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
	}
	h := wire.Header{OrderNum: last}
	h.SetLeaseRemaining(pr.lease.Expiry() - cs.ticks.at)
	p := pr.state
	cs.lastOrder, cs.stableSent = max(cs.lastOrder, last), p.Stable()
	out.Stable, out.StableEpoch = uint64(p.Stable()), uint64(p.Epoch())
	out.Replies.Common = &pb.Header{SourceEpoch: uint64(p.Epoch()), FirstOrderNum: uint64(p.First()),
		RequiredSet: p.RequiredVersion(), LeaseRemainingUs: uint64(h.LeaseRemainingUs), Tick: cs.ticks.newest}
	if last > 0 {
		r = p.Multicast(cs.session, cs.announced, last, nil)
	}
	return r
}
