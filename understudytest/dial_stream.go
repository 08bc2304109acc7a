package understudytest

import (
	"cmp"
	"context"
	"io"
	"math"
	"runtime/debug"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/live"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/orderstate"
)

// unitStreamMethod is a registered streaming method.
type unitStreamMethod struct {
	service any
	desc    grpc.StreamDesc
}

// NewStream implements grpc.ClientConnInterface.
func (c *unitConn) NewStream(
	ctx context.Context, _ *grpc.StreamDesc, name string, _ ...grpc.CallOption,
) (grpc.ClientStream, error) {
	m, ok := c.streams[name]
	if !ok {
		return nil, status.Errorf(codes.Unimplemented, "understudytest: method %s is not registered", name)
	}
	options, err := c.options.Methods.Resolve(name, &m.desc)
	if err != nil {
		return nil, status.Errorf(codes.FailedPrecondition, "understudytest: %s: %v", name, err)
	}
	if !options.ReadOnly || m.desc.ClientStreams {
		return nil, status.Error(codes.Unimplemented,
			"understudytest: Dial supports only read-only server streams; use understudytest.New")
	}
	now := func() time.Time { return time.UnixMicro(c.unit.nowUs.Load()) }
	s := &unitStream{conn: c, env: turn.NewStreamingRead(name, nil, now), method: m,
		options: unitMethod{Options: options}, demand: make(chan struct{}, 1), messages: make(chan []byte),
		ended: make(chan struct{})}
	s.ctx, s.cancel = context.WithCancel(ctx)
	c.unit.t.Cleanup(s.cancel)
	return s, nil
}

// unitStream is the client's end of a read-only server stream on the result of Dial. A live read
// evaluates only while the client is receiving, so its results do not depend on scheduling.
type unitStream struct {
	conn    *unitConn
	env     *turn.Turn
	method  unitStreamMethod
	options unitMethod
	ctx     context.Context
	cancel  context.CancelFunc
	started bool // SendMsg has started the handler

	demand   chan struct{} // capacity 1; signalled by each RecvMsg
	messages chan []byte
	ended    chan struct{} // closed after err is set
	err      error         // the handler's result
}

// SendMsg implements grpc.ClientStream. It starts the handler.
func (s *unitStream) SendMsg(req any) error {
	if s.started {
		return status.Errorf(codes.Internal, "understudytest: %s takes one message", s.env.Method())
	}
	request, err := marshal(req)
	if err != nil {
		return err
	}
	s.started = true
	keys, err := s.options.Keys(request)
	if err != nil { // as with a group, RecvMsg reports it
		s.err = err
		close(s.ended)
		return nil
	}
	u := s.conn.unit
	u.use(nil)
	unlimited := tables.Allowance{Account: new(budget.Account), Limit: func() int { return math.MaxInt }}
	s.env.Tx = u.db.BeginLongRead(keys, unlimited)
	h := &unitHandlerStream{Turn: s.env, client: s, request: request,
		ctx: s.conn.handlerContext(s.ctx, s.options, s.env)}
	s.env.Live = live.NewReader(s.env.Tx, 0, h, h, new(live.Counters))
	u.t.Cleanup(func() {
		s.cancel()
		<-s.ended
	})
	go s.serve(h)
	return nil
}

// serve runs the handler, inside the replicated interceptors.
func (s *unitStream) serve(h *unitHandlerStream) {
	name := s.env.Method()
	err := status.Errorf(codes.Internal, "understudy: %s called runtime.Goexit", name)
	defer func() {
		if p := recover(); p != nil {
			s.conn.unit.t.Logf("%s panicked: %v\n%s", name, p, debug.Stack())
			err = status.Errorf(codes.Internal, "understudy: %s panicked", name)
		}
		s.err = toStatus(cmp.Or(s.env.Tx.Err(), err))
		s.env.Tx.End()
		close(s.ended)
	}()
	handler := s.method.desc.Handler
	info := &grpc.StreamServerInfo{FullMethod: name, IsServerStream: true}
	for _, intercept := range slices.Backward(s.conn.options.StreamInterceptors) {
		next := handler
		handler = func(srv any, stream grpc.ServerStream) error { return intercept(srv, stream, info, next) }
	}
	err = handler(s.method.service, h)
}

// RecvMsg implements grpc.ClientStream.
func (s *unitStream) RecvMsg(reply any) error {
	s.conn.unit.use(nil) // commits what the test has written with its own context
	select {
	case s.demand <- struct{}{}:
	default:
	}
	select {
	case message := <-s.messages:
		return proto.Unmarshal(message, reply.(proto.Message))
	case <-s.ended:
		return cmp.Or(s.err, io.EOF)
	case <-s.ctx.Done():
		return toStatus(s.ctx.Err())
	}
}

// Header implements grpc.ClientStream. It returns what the handler has set so far.
func (s *unitStream) Header() (metadata.MD, error) {
	header, _ := s.env.Metadata()
	header = header.Copy()
	delete(header, turn.HeaderSentKey)
	return header, nil
}

// Trailer implements grpc.ClientStream.
func (s *unitStream) Trailer() metadata.MD {
	_, trailer := s.env.Metadata()
	return trailer
}

// CloseSend implements grpc.ClientStream.
func (*unitStream) CloseSend() error { return nil }

// Context implements grpc.ClientStream.
func (s *unitStream) Context() context.Context { return s.ctx }

// unitHandlerStream is the handler's end of a unitStream, and its live.Host and live.Client.
type unitHandlerStream struct {
	*turn.Turn
	client   *unitStream
	ctx      context.Context
	request  []byte
	received bool // the handler has the request
	isWanted bool // the client waits for a message
}

// Context implements grpc.ServerStream.
func (h *unitHandlerStream) Context() context.Context { return h.ctx }

// SetTrailer implements grpc.ServerStream.
func (h *unitHandlerStream) SetTrailer(md metadata.MD) {
	_ = h.Turn.SetTrailer(md) // validates nothing without a turn.Streaming
}

// RecvMsg implements grpc.ServerStream.
func (h *unitHandlerStream) RecvMsg(req any) error {
	if h.received {
		return io.EOF
	}
	h.received = true
	return proto.Unmarshal(h.request, req.(proto.Message))
}

// SendMsg implements grpc.ServerStream.
func (h *unitHandlerStream) SendMsg(reply any) error {
	message, err := marshal(reply)
	if err := cmp.Or(h.Tx.Err(), err); err != nil {
		return err
	}
	if _, err := h.AwaitWindow(); err != nil {
		return err
	}
	h.isWanted = false
	select {
	case h.client.messages <- message:
		return nil
	case <-h.ctx.Done():
		return toStatus(h.ctx.Err())
	}
}

// LastFollowed implements live.Client. Without failovers, no call resumes.
func (*unitHandlerStream) LastFollowed(proto.Message) (resumed bool, err error) { return false, nil }

// AwaitWindow implements live.Client. The window holds one message.
func (h *unitHandlerStream) AwaitWindow() (free int, err error) {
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
func (*unitHandlerStream) Charge(int) {}

// Refresh implements live.Host.
func (h *unitHandlerStream) Refresh() orderstate.OrderNum {
	h.client.conn.unit.db.Refresh(h.Tx)
	return 0
}

// Evaluate implements live.Host.
func (*unitHandlerStream) Evaluate(_ context.Context, f func()) error {
	f()
	return nil
}

// SpareBytes implements live.Host.
func (*unitHandlerStream) SpareBytes() int { return math.MaxInt }
