package replica

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// This file carries the header between gRPC's metadata and the front door.

// ServerOptions are what interceptor.ServerOptions returns, which says what they do. Serve refuses
// to serve if nobody has asked for them. A server that was made without them all the same answers
// each call with an error that says so.
func (r *Replica) ServerOptions() []grpc.ServerOption {
	r.served.optioned.Store(true)
	return []grpc.ServerOption{
		grpc.ChainUnaryInterceptor(r.interceptUnary), grpc.ChainStreamInterceptor(r.interceptStream),
		grpc.StaticStreamWindowSize(wire.StreamWindow), grpc.StaticConnWindowSize(wire.ConnWindow),
	}
}

// interceptUnary is the first of the server's chain, in the RPC's own goroutine.
func (r *Replica) interceptUnary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	if r.app.Method(info.FullMethod) == nil {
		r.unreplicatedCalls.Add(1)
		defer r.unreplicatedCalls.Add(-1)
		return handler(ctx, req)
	}
	c := callFrom(ctx)
	if c == nil {
		return nil, status.Error(codes.Internal,
			"understudy: the service wasn't registered through Replica.Registrar")
	}
	if err := c.readHeader(ctx); err != nil {
		return nil, err
	}
	o := r.handle(ctx, c, func(ctx context.Context) (any, error) { return handler(ctx, req) })
	if err := c.send(ctx, &o); err != nil {
		return nil, status.Errorf(codes.Internal, "understudy: %v", err)
	}
	return o.reply, o.err
}

// readHeader reads the protocol header from an RPC's metadata and validates it.
func (c *call) readHeader(ctx context.Context) error {
	if !c.multiplexed {
		values := metadata.ValueFromIncomingContext(ctx, wire.HeaderKey)
		if len(values) == 0 {
			return errPlainClient(c.invocation.Method.Name)
		}
		if err := c.header.FromMetadata(values); err != nil {
			return errHeader(err)
		}
	}
	if err := wire.CheckRequest(&c.header); err != nil {
		return errHeader(err)
	}
	return nil
}

// send sets the reply's metadata. The protocol header goes in the trailer, because a response
// header would disable gRPC's own retries.
func (c *call) send(ctx context.Context, o *outcome) error {
	if len(o.header) > 0 {
		if err := grpc.SetHeader(ctx, o.header); err != nil {
			return err
		}
	}
	trailer := o.trailer
	if !c.multiplexed {
		ours := metadata.MD{wire.HeaderKey: {c.replyHeader.MetadataValue()}}
		if len(trailer) == 0 {
			trailer = ours
		} else {
			trailer = metadata.Join(trailer, ours)
		}
	}
	if len(trailer) == 0 {
		return nil
	}
	return grpc.SetTrailer(ctx, trailer)
}

// interceptStream serves Connection without the rest of the chain, whose authentication knows
// nothing of it (AuthenticateSession does). Streaming calls of replicated services are carried,
// those of others go on as ever.
func (r *Replica) interceptStream(
	srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler,
) error {
	if info.FullMethod == pb.Connection_Attach_FullMethodName {
		return (&connection{r: r}).Attach(
			&grpc.GenericServerStream[pb.AttachRequest, pb.AttachResponse]{ServerStream: ss})
	}
	if m := r.app.Method(info.FullMethod); m != nil {
		return r.carry(srv, ss, m, info, handler)
	}
	return handler(srv, ss)
}
