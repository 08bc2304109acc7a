package member

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// This file has what streaming calls need besides: what their callers send are requests like any
// (request.go), and what they say leaves as replies do.

// Streaming is one gRPC stream that carries a streaming call, at the primary.
type StreamingCall struct {
	Ctx    context.Context      // ends when this replica doesn't lead any more, or newer ones need the room
	Call   orderstate.MessageID // its opening
	Number uint64               // of those that came here

	m        *Member
	pr       *Primary
	rpc      *streamRPC
	heldUpTo orderstate.OrderNum // by the source, as it has said here, or was told here
	stable   bool                // at level Stable
	info     *sessionInfo        // that it counts for
}

// Carry lets a source's stream carry a streaming call, whose header is of the RPC's metadata. It
// waits until this replica may take requests.
func (m *Member) AdmitStream(ctx context.Context, h *wire.Header) (*StreamingCall, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	r := Request{stable: h.Level == pb.Level_LEVEL_STABLE || m.level() == understudy.Stable}
	r.MessageID, r.AnsweredUpTo = h.Request()
	pr, err := r.enter(ctx, m, h)
	m.clients.releaseQuota(&r)
	if err != nil {
		return nil, err
	}
	id, answeredUpTo := h.Request()
	isNew, info := id.SeqNum > 0 && m.Executor.Stream(id) == nil, m.clients.known[id.Session]
	switch v := pr.state.Classify(id, answeredUpTo); {
	case info == nil || !pr.state.History().Known(id.Session) || !pr.isEstablished(id.Session):
		return nil, errUnknownSession
	case v == orderstate.Answered && isNew:
		return nil, ErrAnswered
	}
	own, all := m.Executor.StreamLoad(id.Session)
	const capacity = 2 * wire.MaxStreams // those that have ended are told now and then
	if isNew && (own.Calls >= capacity || all.Calls >= maxStreams) {
		return nil, status.Errorf(codes.ResourceExhausted,
			"understudy: the session has %d streaming calls, and all have %d: %d and %d are the most",
			own.Calls, all.Calls, wire.MaxStreams, maxStreams)
	}
	if len(info.streamRPCs) >= capacity {
		for _, old := range info.streamRPCs[:capacity-wire.MaxStreams] { // a source has no more than the others
			old.cancel()
		}
		return nil, errTooManyStreamRPCs
	}
	m.clients.streamRPCCount++
	rpcCtx, cancel := context.WithCancel(pr.Ctx)
	rpc := &streamRPC{cancel}
	info.streamRPCs = append(info.streamRPCs, rpc)
	return &StreamingCall{Ctx: rpcCtx, Call: id, Number: m.clients.streamRPCCount, m: m, pr: pr, heldUpTo: h.HeldUpTo,
		stable: r.stable, info: info, rpc: rpc}, nil
}

// Close is called when the RPC ends.
func (s *StreamingCall) Close() {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	s.info.streamRPCs = slices.DeleteFunc(s.info.streamRPCs, func(other *streamRPC) bool { return other == s.rpc })
	s.rpc.cancel()
}

// Fits refuses a message of so many bytes while too much is kept for the session's streaming calls:
// what it has sent that their handlers haven't received, and what these have said that it hasn't
// taken (S18). It may have half as much as is left of a quarter of the memory, so that something
// always is; or one larger message while there is much room.
func (s *StreamingCall) CheckQuota(bytes int) error {
	memory := s.m.Memory
	own, all := s.m.Executor.StreamLoad(s.Call.Session)
	if own.Bytes+bytes <= (memory.Limit()/4-all.Bytes)/2 || own.Bytes == 0 && all.Bytes <= memory.Limit()/4 &&
		memory.FitsReply(bytes) {
		return nil
	}
	return errQuota("%d bytes are kept for the session's streaming calls, of %d for all; it may have half as much as "+
		"is left of %d, a quarter of the replica's memory (replica.Memory)", own.Bytes, all.Bytes, memory.Limit()/4)
}

// Deliver gives a message of a streaming call, which has its turn, to the call's handler, and ends
// the turn.
func (r *Request) Deliver(method *executor.Method, o orderstate.OrderInfo) {
	pr, m := r.primary, r.primary.m
	defer func() { // whatever user code does
		m.mu.Lock()
		m.clients.releaseQuota(r)
		m.finishTurn()
		pr.finishArrival(r.MessageID)
		m.mu.Unlock()
		m.Executor.ReleaseTurn()
	}()
	m.Executor.Deliver(method, o, r.AnsweredUpTo, r.Body.(*executor.Body))
}

// Holds notes up to where the source says to hold the order.
func (s *StreamingCall) SetHeldUpTo(upTo orderstate.OrderNum) {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	s.heldUpTo = max(s.heldUpTo, upTo)
}

// Leaves waits until an output may leave, and makes its header, as Request.Reply does for a reply;
// the header has its place already. One whose turn was another session's is foreign: at Stable
// nobody acknowledges that to this source, so it leaves when it is stable (S12). What is left of
// the authority counts from the source's newest tick (S11).
//
// What a read-only call says has no turn: it has seen no more than what is ordered by now (S17). It
// waits while a takeover wouldn't wait for its session (R11).
func (s *StreamingCall) Release(ctx context.Context, h *wire.Header, foreign bool) error {
	pr, m := s.pr, s.m
	m.mu.Lock()
	kind := streamOutput
	if s.Call.SeqNum == 0 {
		kind, h.OrderNum = readOnlyOutput, pr.state.Last()
	}
	k := h.OrderNum
	output := pendingOutput{pr, s.Call.Session, k, s.stable, foreign || kind == readOnlyOutput}
	if err := output.awaitRelease(ctx, kind, nil); err != nil {
		m.mu.Unlock()
		return err
	}
	client := m.clients.bySession[s.Call.Session]
	h.Tick = client.ticks.newest
	h.SetLeaseRemaining(pr.leaseExpiry - client.ticks.at)
	run, scratch := pr.prepareHeader(s.Call.Session, client, s.heldUpTo, h)
	s.heldUpTo = max(s.heldUpTo, k) // this stream brings it before what comes next
	m.mu.Unlock()
	pr.sealHeader(client, run, h)
	entryPool.Put(scratch)
	return nil
}

// ticked says whether a session's source has a stream here, and a tick of it has come lately.
func (cl *clients) hasFreshTick(s orderstate.Session, now time.Duration) bool {
	cs := cl.bySession[s]
	return cs != nil && cs.ticks.isFresh(now)
}
