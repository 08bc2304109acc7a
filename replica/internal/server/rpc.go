package server

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// rpcCarrier carries a unary call as its own RPC, with the protocol header in gRPC metadata.
type rpcCarrier struct{}

func (rpcCarrier) decode(ctx context.Context, c *call) error {
	values := metadata.ValueFromIncomingContext(ctx, wire.HeaderKey)
	if len(values) == 0 {
		return errPlainClient(c.invocation.Method.Name)
	}
	if err := c.header.FromMetadata(values); err != nil {
		return errHeader(err)
	}
	return nil
}

func (rpcCarrier) release(ctx context.Context, c *call) error {
	return c.req.Reply(ctx, c.header.HeldUpTo, &c.replyHeader)
}

// encode uses the trailer, because a response header would disable gRPC's own retries.
func (rpcCarrier) encode(c *call, trailer metadata.MD) metadata.MD {
	md := metadata.MD{wire.HeaderKey: {c.replyHeader.MetadataValue()}}
	if len(trailer) == 0 {
		return md
	}
	return metadata.Join(trailer, md)
}

// wrap puts the turn innermost, wherever the user lists interceptors: the generated handler calls
// what it is given as the interceptor with the user's handler as the last link of the chain.
func (s *Server) wrap(m *executor.Method) grpc.MethodHandler {
	return func(_ any, ctx context.Context, dec func(any) error, interceptor grpc.UnaryServerInterceptor) (any,
		error) {
		if interceptor == nil {
			return nil, errMissingInterceptor("Unary")
		}
		s.captureChain(interceptor)
		c := &call{carrier: rpcCarrier{}, invocation: executor.Invocation{Method: m}, chain: interceptor}
		c.raw.Init(nil)
		if err := dec(&c.raw); err != nil {
			return nil, err
		}
		c.request = c.raw.Bytes
		returned := false
		defer c.handleGoexit(ctx, &returned)
		value, err := s.serveUnary(context.WithValue(ctx, callKey{}, c), c)
		returned = true
		return value, err
	}
}

// exits is deferred around an RPC, which may not have returned. If user code ends the RPC's
// goroutine, gRPC would never answer, and the source would wait until its deadline, as would
// GracefulStop. What had its turn has its reply in the log: the source is told to ask again.
//
// gRPC has no way to answer for that in its public API; its stream has the method that it would
// have called itself. Should a version come that hasn't,
// TestHandlerThatExitsIsTheSameErrorEverywhere fails, and the source waits.
func (c *call) handleGoexit(ctx context.Context, returned *bool) {
	if *returned {
		return
	}
	if p := recover(); p != nil {
		panic(p) // an interceptor's: as without us
	}
	st := status.Convert(executor.ErrExited(c.invocation.Method.Name))
	if c.req.IsOrdered() {
		st = status.New(codes.Unavailable, st.Message())
	}
	if s, ok := grpc.ServerTransportStreamFromContext(ctx).(interface{ WriteStatus(*status.Status) error }); ok {
		_ = s.WriteStatus(st)
	}
}
