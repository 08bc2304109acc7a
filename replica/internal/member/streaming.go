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
)

// StreamingCall is the primary's state for one RPC that carries a streaming call. Each message from
// the client is a Request, and each output is released like a reply.
type StreamingCall struct {
	Ctx    context.Context      // ends with the primary role, or when newer RPCs displace this one
	Call   orderstate.MessageID // the request that opened the call
	Number uint64               // increases with each admitted RPC

	m        *Member
	pr       *Primary
	rpc      *streamRPC
	heldUpTo orderstate.OrderNum // the client has, or was sent, the order up to this entry
	stable   bool                // at level Stable
	info     *sessionInfo
}

// AdmitStream waits until the primary is serving, and admits the RPC of a new or resumed streaming
// call. h is the header from the RPC's metadata.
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
	const capacity = 2 * wire.MaxStreams // clients report finished calls with a delay
	if isNew && (own.Calls >= capacity || all.Calls >= maxStreams) {
		return nil, status.Errorf(codes.ResourceExhausted,
			"understudy: too many streaming calls: the session has %d and the group %d; the limits are %d and %d",
			own.Calls, all.Calls, wire.MaxStreams, maxStreams)
	}
	if len(info.streamRPCs) >= capacity {
		for _, old := range info.streamRPCs[:capacity-wire.MaxStreams] { // only the newest can still be in use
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

// Close must be called when the RPC ends.
func (s *StreamingCall) Close() {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	s.info.streamRPCs = slices.DeleteFunc(s.info.streamRPCs, func(other *streamRPC) bool { return other == s.rpc })
	s.rpc.cancel()
}

// CheckQuota rejects a message if the session's streams buffer too many unread inputs and outputs
// (the stream limits rule). Streams may use a quarter of the memory, and one session half of the
// unused part of that. A single larger message is allowed while enough memory is free.
func (s *StreamingCall) CheckQuota(bytes int) error {
	memory := s.m.Memory
	own, all := s.m.Executor.StreamLoad(s.Call.Session)
	if own.Bytes+bytes <= (memory.Limit()/4-all.Bytes)/2 || own.Bytes == 0 && all.Bytes <= memory.Limit()/4 &&
		memory.FitsReply(bytes) {
		return nil
	}
	return errQuota("stream quota exceeded: the session buffers %d bytes and all sessions %d; a session may use half "+
		"of the unused part of %d bytes (a quarter of replica.WithMemoryLimit)", own.Bytes, all.Bytes, memory.Limit()/4)
}

// SetHeldUpTo records that the client has the order entries up to upTo.
func (s *StreamingCall) SetHeldUpTo(upTo orderstate.OrderNum) {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	s.heldUpTo = max(s.heldUpTo, upTo)
}

// Release waits until an output may be sent and completes its header, like Request.Reply. The lease
// is relative to the client's newest tick. otherSession marks an output caused by another session's
// request: backups do not acknowledge that to this client, so at Stable it waits to be stable.
//
// An output of a read-only call depends on all entries ordered so far. It also waits while the
// session is detached at a backup, because a takeover there would not wait for the client.
func (s *StreamingCall) Release(ctx context.Context, h *wire.Header, otherSession bool) error {
	pr, m := s.pr, s.m
	if s.Call.SeqNum == 0 {
		if err := m.Executor.AwaitOrdered(ctx); err != nil {
			return err
		}
	}
	m.mu.Lock()
	kind := streamOutput
	if s.Call.SeqNum == 0 {
		kind, h.OrderNum = readOnlyOutput, pr.state.Last()
	}
	k := h.OrderNum
	output := pendingOutput{pr, s.Call.Session, k, s.stable, otherSession || kind == readOnlyOutput}
	if err := output.awaitRelease(ctx, kind, nil); err != nil {
		m.mu.Unlock()
		return err
	}
	client := m.clients.bySession[s.Call.Session]
	h.Tick = client.ticks.newest
	h.SetLeaseRemaining(pr.lease.Expiry() - client.ticks.at)
	run, scratch := pr.prepareHeader(s.Call.Session, client, s.heldUpTo, h)
	s.heldUpTo = max(s.heldUpTo, k) // the stream delivers these entries before the next output
	m.mu.Unlock()
	pr.sealHeader(client, run, h)
	entryPool.Put(scratch)
	return nil
}

// hasFreshTick reports whether the session is connected and has sent a heartbeat (tick) recently.
func (cl *clients) hasFreshTick(s orderstate.Session, now time.Duration) bool {
	cs := cl.bySession[s]
	return cs != nil && cs.ticks.isFresh(now)
}
