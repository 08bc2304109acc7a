package transport

import (
	"context"
	"errors"
	"slices"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// This file has what gRPC does for an RPC, for calls that share their session's stream.

// WithSharedStream lets the ClientConn's unary calls share one stream to the primary, many in one
// message, where the replicas have replica.SharedStream: calls then cost much less. The default is
// an RPC for each.
//
// A call still gets an RPC of its own when it has something that only gRPC can do for it: an
// interceptor after Understudy's, credentials, a compressor, or another option besides those for
// header, trailer, sizes and WaitForReady; when its request or its reply has more than 64 KiB; when
// it is of a read-only method; and when it is issued again, after a failover perhaps.
//
// What nobody can see from here is a stats handler of the ClientConn's (grpc.WithStatsHandler): it
// knows only of the stream. Give it here, too, and it is told of each call as gRPC would tell it;
// one that goes on as an RPC was an attempt that ended as Unavailable, and gRPC tells of the next.
//
// A streaming call always has its own RPC.
func WithMultiplexing(handlers ...stats.Handler) Option {
	return func(c *config) {
		c.check("WithSharedStream", !slices.Contains(handlers, nil), "a stats handler is nil")
		c.multiplex, c.statsHandlers = true, handlers
	}
}

// share lets the call share its session's stream, unless it has something that only an RPC can
// have.
func (r *request) enableMux(ctx context.Context, c *groupConn) {
	if r.ReadOnly || len(r.Message) > wire.MaxInMessage {
		return
	}
	failFast, multiplex := canMultiplex(r.opts)
	if !multiplex {
		return
	}
	if len(c.cfg.statsHandlers) > 0 && c.client.CanMultiplex() {
		ctx = r.stats.begin(ctx, c.cfg.statsHandlers, &stats.RPCTagInfo{FullMethodName: r.Method, FailFast: failFast},
			r.message, len(r.Message))
	}
	if md, _ := metadata.FromOutgoingContext(ctx); len(md) > 0 {
		if turn.CheckMetadata(md) != nil { // gRPC says what is wrong with it
			return
		}
		r.Metadata = wire.MetadataToProto(md)
	}
	r.Mux = r
}

// mayShare says whether a call's options need no RPC, and whether it fails without a connection.
func canMultiplex(opts []grpc.CallOption) (failFast, multiplex bool) {
	failFast = true
	for _, o := range opts {
		switch o := o.(type) {
		case grpc.FailFastCallOption:
			failFast = o.FailFast
		case grpc.StaticMethodCallOption, levelOption, grpc.HeaderCallOption, grpc.TrailerCallOption,
			grpc.MaxRecvMsgSizeCallOption, grpc.MaxSendMsgSizeCallOption:
		default:
			return failFast, false
		}
	}
	return failFast, true
}

// Answered implements source.Sharer.
func (r *request) HandleReply(reply *pb.Reply, h *wire.Header) (f client.Failure, err error) {
	r.muxReply = reply
	if len(reply.GetStatus()) == 0 {
		return f, nil
	}
	decoded := new(spb.Status)
	if err := proto.Unmarshal(reply.GetStatus(), decoded); err != nil {
		return f, statusUnmarshal(err)
	}
	st := status.FromProto(decoded)
	h.Code = wire.StatusCode(uint32(st.Code()))
	return failureOf(st.Err()), st.Err()
}

// unpack hands over the reply that has come on the session's stream, if it has.
func (r *request) unpack(err error, maxSize int) (end error) {
	a := r.muxReply
	defer func() { r.stats.end(a, r.response, end) }()
	if a == nil {
		return err
	}
	for _, o := range r.opts {
		switch o := o.(type) {
		case grpc.HeaderCallOption:
			*o.HeaderAddr = wire.MetadataFromProto(a.GetHeader())
		case grpc.TrailerCallOption:
			*o.TrailerAddr = wire.MetadataFromProto(a.GetTrailer())
		}
	}
	switch {
	case err != nil:
		return err
	case len(a.GetMessage()) > maxSize:
		return statusReplyTooLarge(len(a.GetMessage()), maxSize)
	}
	m := messageOf(r.response)
	if m == nil {
		return statusUnmarshal(errors.New("there is no protobuf message to put it into"))
	}
	if err := proto.Unmarshal(a.GetMessage(), m); err != nil {
		return statusUnmarshal(err)
	}
	return nil
}
