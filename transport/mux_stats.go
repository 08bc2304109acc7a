package transport

import (
	"context"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/stats"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// muxStats reports a multiplexed attempt to stats handlers, with the events that gRPC emits for an
// RPC.
type muxStats struct {
	handlers []stats.Handler // nil if there are none or the attempt has ended
	ctx      context.Context // as returned by TagRPC
	method   string
	start    time.Time
}

// begin reports the start of the attempt and returns the context to use for it.
func (m *muxStats) begin(
	ctx context.Context, handlers []stats.Handler, info *stats.RPCTagInfo, on *peer.Peer, message any, size int,
) context.Context {
	for _, h := range handlers {
		ctx = h.TagRPC(ctx, info)
	}
	*m = muxStats{handlers, ctx, info.FullMethodName, time.Now()}
	m.emit(&stats.Begin{Client: true, BeginTime: m.start, FailFast: info.FailFast})
	md, _ := metadata.FromOutgoingContext(ctx)
	if md == nil {
		md = metadata.MD{}
	}
	m.ctx = peer.NewContext(ctx, on)
	m.emit(&stats.OutHeader{Client: true, FullMethod: m.method, Header: md, LocalAddr: on.LocalAddr,
		RemoteAddr: on.Addr})
	m.emit(&stats.OutPayload{Client: true, Payload: message, Length: size, CompressedLength: size, WireLength: size,
		SentTime: m.start})
	return ctx
}

func (m *muxStats) emit(s stats.RPCStats) {
	for _, h := range m.handlers {
		h.HandleRPC(m.ctx, s)
	}
}

// end reports the end of the attempt. reply is nil if none arrived.
func (m *muxStats) end(reply *pb.Reply, response any, err error) {
	if m.handlers == nil {
		return
	}
	now := time.Now()
	if reply != nil {
		m.emit(&stats.InHeader{Client: true, FullMethod: m.method, Header: wire.MetadataFromProto(reply.GetHeader())})
		if n := len(reply.GetMessage()); err == nil {
			m.emit(&stats.InPayload{Client: true, Payload: response, Length: n, CompressedLength: n, WireLength: n,
				RecvTime: now})
		}
		m.emit(&stats.InTrailer{Client: true, Trailer: wire.MetadataFromProto(reply.GetTrailer())})
	}
	m.emit(&stats.End{Client: true, BeginTime: m.start, EndTime: now, Error: err})
	m.handlers = nil
}
