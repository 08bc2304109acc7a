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

// This file has calls that share their session's stream, and their replies.

// checkCalls checks the frames of calls, which are whole, and their metadata, which is in the same
// order.
func (cm *common) checkCalls(frames []*pb.Frame, metadata []*pb.CallMetadata) error {
	for _, f := range frames {
		if f.GetRemainingBytes() > 0 || len(f.GetMessage()) > wire.MaxInMessage || f.GetGroup() != cm.group {
			return errors.New("a frame can't be a call: it is a part, or too large, or another group's")
		}
		if err := wire.CheckFrame(f); err != nil {
			return err
		}
		if len(metadata) > 0 && metadata[0].GetSeqNum() == f.GetSeqNum() {
			metadata = metadata[1:]
		}
	}
	if len(metadata) > 0 {
		return fmt.Errorf("there is metadata of call %d, and no such call behind those before", metadata[0].GetSeqNum())
	}
	return nil
}

// issued notes calls that the source has sent here, which are of its session.
func (cs *ClientStream) recordCalls(session orderstate.Session, calls []*pb.Frame) error {
	for _, f := range calls {
		if orderstate.Session(f.GetSession()) != session {
			return errors.New("a call of another session")
		}
		cs.frames = max(cs.frames, orderstate.SeqNum(f.GetSeqNum()))
	}
	return nil
}

// Reply queues the reply to a request that came on this stream, when it may leave: what it depends
// on goes there with it (Next). ctx ends the wait, and then nothing leaves. logged says that an RPC
// would find the same reply, and may have to.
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
	if !cs.closed && ctx.Err() == nil { // else it may say no more than that the stream has ended
		cs.queueReply(reply, logged)
	}
}

func (cs *ClientStream) queueReply(reply *pb.Reply, logged bool) {
	size := sizeOfReply(reply)
	if logged && cs.out.size+size > cs.m.Memory.ReplyQuota() {
		reply, size = &pb.Reply{SeqNum: reply.SeqNum, FetchByRpc: true}, queuedOverhead // it has room when it is asked for
	}
	if !cs.reserve(size, muxQueueReserve) {
		return
	}
	out := cs.out.enqueue()
	if out.Replies == nil {
		out.Replies = new(pb.Replies)
	}
	out.Replies.Replies = append(out.Replies.Replies, reply)
}

// queuedOverhead is what a reply takes in a queue besides its bytes.
const queuedOverhead = 200

// words is room for a word about each call that may be under way, though there is none for its
// reply.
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

// depends adds to replies that leave now what they depend on. Without authority nothing leaves; the
// source asks again by an RPC. What is left to announce is returned.
func (cs *ClientStream) releaseBatch(out *pb.AttachResponse) (r orderstate.Run) {
	pr := cs.m.primary()
	if (pendingOutput{Primary: pr}).release(muxBatch) != nil { // waiting would block the whole session stream
		for i, r := range out.Replies.Replies {
			out.Replies.Replies[i] = &pb.Reply{SeqNum: r.SeqNum, RejectReason: pb.RejectReason_REJECT_REASON_NOT_PRIMARY}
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
