package understudytest

import (
	"cmp"
	"context"
	"errors"
	"io"
	"runtime/debug"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/method"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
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
	callers, _ := ctx.Value(callersKey{}).([]*unit)
	switch {
	case err != nil:
		return nil, status.Errorf(codes.FailedPrecondition, "understudytest: %s: %v", name, err)
	case !options.ReadOnly && !options.Ordered:
		return nil, status.Errorf(codes.FailedPrecondition,
			"understudytest: %s is neither read-only nor ordered; use replica.WithReadOnly or WithOrdered", name)
	case slices.Contains(callers, c.unit):
		return nil, errOwnService(name)
	}

	s := &unitStream{conn: c, name: name, env: new(turn.Turn), method: m, options: unitMethod{Options: options},
		requests: newMessageQueue(), responses: newMessageQueue(), demand: make(chan struct{}, 1)}
	s.ctx, s.cancel = context.WithCancel(ctx)
	c.unit.t.Cleanup(s.cancel)
	s.awaitsKey = options.HasKeyInFirstMessage()
	if m.desc.ClientStreams && !s.awaitsKey {
		md, _ := metadata.FromOutgoingContext(ctx)
		s.start(options.MetadataKeys(md))
	}
	return s, nil
}

// unitStream is the client's end of a stream on the result of Dial. The handler's end is a
// unitReader or a unitWriter.
type unitStream struct {
	conn    *unitConn
	name    string
	env     *turn.Turn // replaced by start
	method  unitStreamMethod
	options unitMethod
	ctx     context.Context
	cancel  context.CancelFunc
	closed  bool // the client can send no more

	awaitsKey bool // the handler starts with the first message

	requests  *messageQueue
	responses *messageQueue
	demand    chan struct{} // capacity 1; signalled by each RecvMsg
}

// start starts the handler on the given keys. As with a group, RecvMsg reports invalid keys.
func (s *unitStream) start(keys []string, invalid error) {
	switch {
	case invalid != nil:
		s.responses.end(invalid)
	case s.options.ReadOnly:
		s.startReader(keys)
	default:
		s.startWriter(keys)
	}
}

// serve runs the handler, inside the replicated interceptors.
func (s *unitStream) serve(stream grpc.ServerStream) error {
	desc := s.method.desc
	handler := desc.Handler
	info := &grpc.StreamServerInfo{FullMethod: s.name, IsClientStream: desc.ClientStreams,
		IsServerStream: desc.ServerStreams}
	for _, intercept := range slices.Backward(s.conn.options.StreamInterceptors) {
		next := handler
		handler = func(srv any, stream grpc.ServerStream) error { return intercept(srv, stream, info, next) }
	}
	return handler(s.method.service, stream)
}

// reportPanic logs a panic of the handler, and returns the call's status.
func (s *unitStream) reportPanic(p any) error {
	s.conn.unit.t.Logf("%s panicked: %v\n%s", s.name, p, debug.Stack())
	return status.Errorf(codes.Internal, "understudy: %s panicked", s.name)
}

// SendMsg implements grpc.ClientStream. It does not wait for the handler to receive.
func (s *unitStream) SendMsg(req any) error {
	if s.closed {
		return status.Errorf(codes.Internal, "understudytest: %s takes no more messages", s.name)
	}
	if s.responses.hasEnded() {
		return io.EOF
	}
	request, err := marshal(req)
	if err != nil {
		return err
	}

	s.conn.unit.runStreams() // the request follows what the test has written with its own context
	s.requests.put(request)
	if !s.method.desc.ClientStreams {
		s.start(s.options.Keys(request))
		return s.CloseSend()
	}
	if s.awaitsKey {
		s.awaitsKey = false
		s.start(s.options.Keys(request))
	}
	s.conn.unit.runStreams()
	return nil
}

// CloseSend implements grpc.ClientStream.
func (s *unitStream) CloseSend() error {
	if s.awaitsKey {
		s.awaitsKey = false
		s.start(nil, method.ErrNoFirstMessage)
	}

	s.closed = true
	s.requests.end(nil)
	s.conn.unit.runStreams()
	return nil
}

// RecvMsg implements grpc.ClientStream.
func (s *unitStream) RecvMsg(reply any) error {
	if err := s.receive(reply); err != nil || s.method.desc.ServerStreams {
		return err
	}

	// The caller of a method with one response does not call again for the status.
	switch err := s.receive(reply); {
	case err == nil:
		return status.Errorf(codes.Internal, "understudytest: %s has sent more than one message", s.name)
	case errors.Is(err, io.EOF):
		return nil
	default:
		return err
	}
}

func (s *unitStream) receive(reply any) error {
	s.conn.unit.runStreams()
	signal(s.demand)
	return s.responses.take(s.ctx, reply)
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

// Context implements grpc.ClientStream.
func (s *unitStream) Context() context.Context { return s.ctx }

// A messageQueue is one direction of a unitStream. It is safe for concurrent use with one receiver.
type messageQueue struct {
	changed chan struct{} // capacity 1

	mu       sync.Mutex // guards the fields below
	messages [][]byte
	window   wire.Window
	err      error // follows the last message; nil until end
}

func newMessageQueue() *messageQueue { return &messageQueue{changed: make(chan struct{}, 1)} }

func (q *messageQueue) put(message []byte) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.messages = append(q.messages, message)
	q.window.Used += wire.WindowCost(len(message))
	signal(q.changed)
}

// end makes take return the status of err after the last message, or io.EOF if err is nil.
func (q *messageQueue) end(err error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.err = cmp.Or(q.err, toStatus(err), io.EOF)
	signal(q.changed)
}

func (q *messageQueue) hasEnded() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.err != nil
}

func (q *messageQueue) hasRoom() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return !q.window.IsFull()
}

// isReadable reports whether take would return without waiting.
func (q *messageQueue) isReadable() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(q.messages) > 0 || q.err != nil
}

// take waits for the next message, and decodes it into v.
func (q *messageQueue) take(ctx context.Context, v any) error {
	for !q.isReadable() {
		select {
		case <-q.changed:
		case <-ctx.Done():
			return toStatus(ctx.Err())
		}
	}

	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.messages) == 0 {
		return q.err
	}
	message := q.messages[0]
	q.messages = q.messages[1:]
	q.window.Used -= wire.WindowCost(len(message))
	return proto.Unmarshal(message, v.(proto.Message))
}

// signal performs a non-blocking send on a channel of capacity 1.
func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
