package executor

import (
	"context"
	"io"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/replay"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// App is the application of one process: its methods, its state, and the turns that it takes. There
// is one state, so a turn that was taken in one life of the replica holds up the next life, too.
type App struct {
	state            State
	log              *logs.Logger
	clock            clock.Clock
	methods          map[string]*Method
	hasReadOnly      bool // some method is read-only
	sessionsPerEpoch bool // a power cut may undo turns that were stable
	turns            sequencer
	hooks            replay.Hooks // empty, but in tests
}

// State is the application's state, a replica.Snapshotter; that is where its contract is.
type State interface {
	Snapshot() (write func(io.Writer) error, err error)
	Restore(io.Reader) error
}

// NewApp returns an application without methods.
func NewApp(state State, log *logs.Logger, clock clock.Clock) *App {
	return &App{state: state, log: log, clock: clock, methods: map[string]*Method{}}
}

// Register adds a method; all are registered before the first turn.
func (a *App) Register(m *Method) {
	a.methods[m.Name] = m
	a.hasReadOnly = a.hasReadOnly || m.ReadOnly
}

// Reads says whether some method is read-only.
func (a *App) HasReadOnly() bool { return a.hasReadOnly }

// Method returns the method of a full name; nil if none was registered.
func (a *App) Method(name string) *Method { return a.methods[name] }

// Executes names what the turn executes: a method, or what is done with the state; empty if it
// executes nothing.
func (a *App) Executing() string { return a.turns.executing() }

// Watch returns a function that names the method of a turn which was executing already when it was
// called the last time.
func (a *App) WatchTurns() (slow func() (method string, ok bool)) { return a.turns.watch() }

// SlowReads names the read-only methods that were executing already when it was called the last
// time but one, and says how many turns and reads wait.
func (a *App) SlowReads() (methods []string, waiting int) { return a.turns.slowReads() }

// Method is a method of a replicated service.
type Method struct {
	Name     string // the full one
	ReadOnly bool   // declared to have no side effects
	// Of a streaming method, which side sends any number of messages.
	ClientStreams, ServerStreams bool

	service     any
	handle      grpc.MethodHandler // the generated one; nil: it is streaming
	interceptor grpc.UnaryServerInterceptor
	info        grpc.UnaryServerInfo // what these are given
	serve       grpc.StreamHandler   // the generated one; nil: it is unary

	request, reply protoreflect.MessageType // of a streaming method, if its descriptor is linked
}

// IsStreaming says whether its callers or its handler may send any number of messages.
func (m *Method) IsStreaming() bool { return m.serve != nil }

// NewMethod returns the method with a full name that service implements; inTurn runs in each of its
// turns, on every replica ([ChainInTurn]).
func NewMethod(name string, service any, handle grpc.MethodHandler, interceptor grpc.UnaryServerInterceptor) *Method {
	return &Method{Name: name, ReadOnly: wire.ReadOnly(name), service: service, handle: handle, interceptor: interceptor,
		info: grpc.UnaryServerInfo{Server: service, FullMethod: name}}
}

// NewStreaming returns the streaming method with a full name that service implements; inTurn run
// around its handler, on every replica, the first outermost.
func NewStreaming(name string, service any, desc *grpc.StreamDesc, interceptors []grpc.StreamServerInterceptor) *Method {
	m := &Method{Name: name, ReadOnly: wire.ReadOnly(name), ClientStreams: desc.ClientStreams,
		ServerStreams: desc.ServerStreams, service: service, serve: desc.Handler}
	info := &grpc.StreamServerInfo{FullMethod: name, IsClientStream: desc.ClientStreams,
		IsServerStream: desc.ServerStreams}
	for _, i := range slices.Backward(interceptors) {
		next := m.serve
		m.serve = func(srv any, stream grpc.ServerStream) error { return i(srv, stream, info, next) }
	}
	m.request, m.reply = wire.Messages(name)
	return m
}

// NewRequest is an empty message of a streaming method's callers; one that keeps all as unknown
// fields if its type isn't known.
func (m *Method) NewRequest() proto.Message { return newMessage(m.request) }

// NewReply is NewRequest for what the method's handler sends.
func (m *Method) NewReply() proto.Message { return newMessage(m.reply) }

func newMessage(t protoreflect.MessageType) proto.Message {
	if t == nil {
		return new(emptypb.Empty)
	}
	return t.New().Interface()
}

// Marshal is how a reply, or a message of a streaming call, is sent: the same bytes on every
// replica.
func Marshal(v any) ([]byte, error) {
	m, ok := v.(proto.Message)
	if !ok {
		return nil, status.Errorf(codes.Internal, "understudy: a message of type %T is no protobuf message", v)
	}
	return proto.MarshalOptions{Deterministic: true}.Marshal(m)
}

// Unmarshal reads a request's bytes, or those of a streaming call's message.
func Unmarshal(b []byte, v any) error { return unmarshal(b)(v) }

// Through unmarshals a request, and calls the chain with it, around the handler.
func (m *Method) Invoke(ctx context.Context, request []byte, chain grpc.UnaryServerInterceptor) (any, error) {
	return m.handle(m.service, ctx, unmarshal(request), chain)
}

func unmarshal(b []byte) func(any) error {
	return func(v any) error {
		m, ok := v.(proto.Message)
		if !ok {
			return status.Errorf(codes.Internal, "understudy: a request of type %T is no protobuf message", v)
		}
		if err := proto.Unmarshal(b, m); err != nil {
			return status.Errorf(codes.Internal, "understudy: the request can't be unmarshalled: %v", err)
		}
		return nil
	}
}

// ChainInTurn makes one interceptor of those that run in every replica's turn, the first outermost.
func ChainInterceptors(all []grpc.UnaryServerInterceptor) grpc.UnaryServerInterceptor {
	if len(all) == 0 { // calls pay for none
		return func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
			return handler(ctx, req)
		}
	}
	return func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
		next := handler
		for _, i := range slices.Backward(all) {
			inner := next
			next = func(ctx context.Context, req any) (any, error) { return i(ctx, req, info, inner) }
		}
		return next(ctx, req)
	}
}
