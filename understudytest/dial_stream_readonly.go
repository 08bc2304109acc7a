package understudytest

import (
	"cmp"
	"context"
	"math"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/live"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
)

// unitReader is the handler's end of a read-only unitStream, and its live.Host and live.Client.
// Follow evaluates only while the client is receiving, so its results do not depend on scheduling.
type unitReader struct {
	*turn.Turn
	client   *unitStream
	ctx      context.Context
	isWanted bool // the client waits for a message
}

// startReader runs a read-only handler in a goroutine of its own.
func (s *unitStream) startReader(keys []string) {
	u := s.conn.unit
	u.use(nil)
	now := func() time.Time { return time.UnixMicro(u.nowUs.Load()) }
	unlimited := tables.Allowance{Account: new(budget.Account), Limit: func() int { return math.MaxInt }}
	s.env = turn.NewStreamingRead(s.name, nil, now)
	s.env.Protocol = wire.Protocol
	s.env.Tx = u.db.BeginLongRead(keys, unlimited)

	ctx, cancel := context.WithCancel(s.conn.handlerContext(s.ctx, s.options, s.env))
	h := &unitReader{Turn: s.env, client: s, ctx: ctx}
	s.env.Live = live.NewReader(s.env.Tx, 0, h, h, new(live.Counters))

	ended := make(chan struct{})
	u.t.Cleanup(func() {
		cancel()
		<-ended
	})
	go func() {
		defer close(ended)
		defer cancel()
		h.serve()
	}()
}

// serve runs the handler and ends the call.
func (h *unitReader) serve() {
	err := status.Errorf(codes.Internal, "understudy: %s called runtime.Goexit", h.Method())
	defer func() {
		if p := recover(); p != nil {
			err = h.client.reportPanic(p)
		}
		h.client.responses.end(cmp.Or(h.Tx.Err(), err))
		h.Tx.End()
	}()
	err = h.client.serve(h)
}

// Context implements grpc.ServerStream.
func (h *unitReader) Context() context.Context { return h.ctx }

// SetTrailer implements grpc.ServerStream.
func (h *unitReader) SetTrailer(md metadata.MD) {
	_ = h.Turn.SetTrailer(md) // validates nothing without a turn.Streaming
}

// RecvMsg implements grpc.ServerStream.
func (h *unitReader) RecvMsg(req any) error {
	if !h.client.method.desc.ClientStreams { // startReader has taken the snapshot for the only request
		return h.client.requests.take(h.ctx, req)
	}

	h.Live.Wake()
	if err := h.client.requests.take(h.ctx, req); err != nil {
		return err
	}
	return h.Live.Refresh(h.ctx)
}

// SendMsg implements grpc.ServerStream.
func (h *unitReader) SendMsg(reply any) error {
	message, err := marshal(reply)
	if err := cmp.Or(h.Tx.Err(), err); err != nil {
		return err
	}
	if _, err := h.AwaitWindow(); err != nil {
		return err
	}
	h.isWanted = false
	h.client.responses.put(message)
	return nil
}

// LastFollowed implements live.Client. Without failovers, no call resumes.
func (*unitReader) LastFollowed(proto.Message) (resumed bool, err error) { return false, nil }

// AwaitWindow implements live.Client. The window holds one message.
func (h *unitReader) AwaitWindow() (free int, err error) {
	if !h.isWanted {
		select {
		case <-h.client.demand:
			h.isWanted = true
		case <-h.ctx.Done():
			return 0, toStatus(h.ctx.Err())
		}
	}
	return 1, nil
}

// Charge implements live.Client.
func (*unitReader) Charge(int) {}

// Refresh implements live.Host.
func (h *unitReader) Refresh() orderstate.OrderNum {
	h.client.conn.unit.db.Refresh(h.Tx)
	return 0
}

// Evaluate implements live.Host.
func (*unitReader) Evaluate(_ context.Context, _ live.Line, f func()) error {
	f()
	return nil
}

// Broadcasts implements live.Host. Each stream evaluates alone.
func (*unitReader) Broadcasts() *live.Broadcasts { return new(live.Broadcasts) }

// SpareBytes implements live.Host.
func (*unitReader) SpareBytes() int { return math.MaxInt }
