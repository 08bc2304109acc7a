package frontend

import (
	"context"
	"io"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/forward"
)

// A LocalStream is the stream of a forwarding session to the replica in its own process. It lets a
// primary multiplex the calls of its stock clients without a socket. The forwarding rules apply
// unchanged, so the session retries at the next primary if this one is replaced.
//
// Its methods behave like those of a grpc.ClientStream. But messages are not encoded, so neither
// end may modify one that the other still uses.
type LocalStream struct {
	ctx       context.Context // ends with the stream
	find      forward.FindDelegated
	requests  chan *pb.AttachRequest // closed by CloseSend
	responses chan *pb.AttachResponse

	served  chan struct{} // closed when the fields below are final
	err     error
	trailer metadata.MD
}

// AttachLocal opens a stream that ends with ctx at the latest. s must be the peer port's server,
// the result of NewForwarded. find looks up a call of the stream by its ID, so that the description
// of its stock client is read from memory, and need not be encoded.
func (s *Server) AttachLocal(ctx context.Context, find forward.FindDelegated) *LocalStream {
	// As over a socket, the calls must not inherit the values of the client's context.
	streamCtx, cancel := context.WithCancel(metadata.NewIncomingContext(context.Background(), metadata.MD{}))
	stop := context.AfterFunc(ctx, cancel)

	l := &LocalStream{
		ctx:       streamCtx,
		find:      find,
		requests:  make(chan *pb.AttachRequest, 1),
		responses: make(chan *pb.AttachResponse), // unbuffered, so that the status overtakes none
		served:    make(chan struct{}),
	}
	go func() {
		// The second argument marks the session as local, and gives its calls access to find.
		l.err = s.serveSession(localServerStream{l}, l)
		stop()
		cancel()
		close(l.served)
	}()
	return l
}

// captureContext saves the context of the peer port's first unary RPC, for the reads and the
// ordinary writes of a LocalStream. The user's interceptors and stats handlers run for those, and
// may need values that only gRPC can create: its package authz needs the connection, and its
// OpenTelemetry plugin the server. A call from another replica has those of the peer port too.
func (s *Server) captureContext(rpc context.Context) {
	if s.rpcContext.Load() == nil {
		s.rpcContext.Store(new(context.WithoutCancel(rpc)))
	}
}

// isOrdinary reports whether the named method has an ordinary handler.
func (s *Server) isOrdinary(name string) bool {
	m := s.app.Method(name)
	return m != nil && m.Ordinary
}

// localReadContext is the parent context of a read or an ordinary write on a LocalStream. It takes
// the values that it lacks from the context that captureContext has saved. The call has its own
// metadata and response, and Server.beginDelegated adds its client's peer, so it sees nothing of
// that RPC's caller.
type localReadContext struct {
	context.Context
	rpc context.Context
}

// Value implements context.Context.
func (c *localReadContext) Value(key any) any {
	if value := c.Context.Value(key); value != nil {
		return value
	}
	return c.rpc.Value(key)
}

// Send passes a message to the replica. It returns io.EOF if the stream has ended.
func (l *LocalStream) Send(req *pb.AttachRequest) error {
	select {
	case l.requests <- req:
		return nil
	case <-l.ctx.Done():
		return io.EOF
	}
}

// CloseSend ends the session gracefully. Neither it nor Send may be called afterwards.
func (l *LocalStream) CloseSend() error {
	close(l.requests)
	return nil
}

// Recv returns the replica's next message, or else the stream's status, which is io.EOF for OK.
func (l *LocalStream) Recv() (*pb.AttachResponse, error) {
	select {
	case resp := <-l.responses:
		return resp, nil
	case <-l.served:
	}

	if l.err == nil {
		return nil, io.EOF
	}
	return nil, l.err
}

// Header returns at once, because a session stream's header is empty.
func (*LocalStream) Header() (metadata.MD, error) { return metadata.MD{}, nil }

// Trailer returns the stream's trailer. Recv must have returned an error.
func (l *LocalStream) Trailer() metadata.MD { return l.trailer }

// localServerStream is the replica's end of a LocalStream. It implements sessionStream.
type localServerStream struct{ stream *LocalStream }

func (s localServerStream) Context() context.Context { return s.stream.ctx }

func (s localServerStream) SetTrailer(md metadata.MD) {
	s.stream.trailer = metadata.Join(s.stream.trailer, md)
}

func (s localServerStream) Send(resp *pb.AttachResponse) error {
	select {
	case s.stream.responses <- resp:
		return nil
	case <-s.stream.ctx.Done():
		return status.FromContextError(s.stream.ctx.Err()).Err()
	}
}

func (s localServerStream) Recv() (*pb.AttachRequest, error) {
	select {
	case req, ok := <-s.stream.requests:
		if !ok {
			return nil, io.EOF
		}
		return req, nil
	case <-s.stream.ctx.Done():
		return nil, status.FromContextError(s.stream.ctx.Err()).Err()
	}
}
