package member

import (
	"context"
	"errors"
	"fmt"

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
		if err := wire.CheckFrame(f); err != nil {
			return err
		}
		if len(metadata) > 0 && metadata[0].GetSeqNum() == f.GetSeqNum() {
			metadata = metadata[1:]
		}
	}
	if len(metadata) > 0 {
		return fmt.Errorf("metadata for call %d is out of order or matches no call", metadata[0].GetSeqNum())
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

// Reply waits until the reply to a multiplexed call may be released, and queues it. It queues
// nothing if ctx ends. logged means that the client can also fetch the reply with an RPC.
func (cs *ClientStream) Reply(ctx context.Context, r *Request, reply *pb.Reply, logged bool) {
	m := cs.m
	m.mu.Lock()
	defer m.mu.Unlock()
	if pr, k := r.primary, orderstate.OrderNum(reply.OrderNum); pr != nil && k > 0 {
		if (pendingOutput{pr, r.Session, k, r.stable, false}).awaitRelease(ctx, muxReply, r) != nil {
			reply = &pb.Reply{SeqNum: reply.SeqNum, RejectReason: pb.RejectReason_REJECT_REASON_NOT_PRIMARY}
		}
	}
	m.clients.releaseQuota(r)
	if !cs.closed && ctx.Err() == nil { // send nothing after a cancellation, which may have caused the reply's error
		cs.queueReply(reply, logged)
	}
}

func (cs *ClientStream) queueReply(reply *pb.Reply, logged bool) {
	size := sizeOfReply(reply)
	if logged && cs.out.size+size > cs.m.Memory.ReplyQuota() {
		reply, size = &pb.Reply{SeqNum: reply.SeqNum, FetchByRpc: true}, queuedOverhead // the queue is full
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
// until Uncork is called or a reply has to wait for replication.
func (cs *ClientStream) Cork() {
	cs.m.mu.Lock()
	defer cs.m.mu.Unlock()
	cs.cork.active = true
}

// Uncork sends what Cork has held back.
func (cs *ClientStream) Uncork() {
	cs.m.mu.Lock()
	defer cs.m.mu.Unlock()
	cs.uncork()
}

// uncork requires mu. cs may be nil.
func (cs *ClientStream) uncork() {
	if cs != nil && cs.cork.active {
		signal(cs.out.wake)
		cs.m.notify(changes{Changes: orderstate.Changes{Push: cs.cork.push}})
		cs.cork = cork{}
	}
}

// deferPush reports whether uncork will push the order entries to the backups. cs may be nil.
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
			out.Replies.Replies[i] = &pb.Reply{SeqNum: r.SeqNum,
				RejectReason: pb.RejectReason_REJECT_REASON_NOT_PRIMARY}
		}
		out.Replies.Common = &pb.Header{SourceEpoch: uint64(cs.m.role.epoch())}
		return r
	}
	last := orderstate.OrderNum(0)
	for _, r := range out.Replies.Replies {
		last = max(last, orderstate.OrderNum(r.OrderNum))
	}
	h := wire.Header{OrderNum: last}
	h.SetLeaseRemaining(pr.leaseExpiry - cs.ticks.at)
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
