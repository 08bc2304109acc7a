package transport

import (
	"context"
	"errors"
	"fmt"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// enableMux marks the call for multiplexing, if the primary has granted that for its method and
// the call uses no feature of gRPC that needs an RPC.
//
// It does for the call what gRPC does for an RPC: it notifies the stats handlers, and collects the
// metadata and the credentials. Each early return leaves r.Mux nil, so the call is not multiplexed.
func (r *request) enableMux(ctx context.Context, c *serviceConn, cl *client.Client) {
	// A call that has moved or waited still has the values of its previous attempt.
	r.Mux = nil
	r.Metadata = nil
	r.Credentials = nil
	if c.cfg.fanOut { // the user has disabled multiplexing with WithFanOut
		return
	}

	creds := c.credentialsOf(r.conn, r.opts)
	if creds.exist() && r.SeqNum != 0 {
		// This is a nested call with a logged seqNum, and those with later ones cannot begin before
		// it. Fetching its credentials here could block them all. An RPC fetches them after the
		// call has begun.
		return
	}

	on, granted := cl.UseGrant(&r.Request)
	if !granted {
		return
	}

	// A multiplexed call bypasses gRPC, which would silently skip an unknown call option, a feature
	// of the connection, or an interceptor that follows ours.
	failFast, multiplex := canMultiplex(r.opts)
	connNeedsRPC := c.probed.Obstacle != ""
	if !multiplex || connNeedsRPC || !c.prober.IsFinalInvoker(r.invoker) {
		return
	}

	// Credentials must not travel on a less secure connection than they require.
	primary, _ := on.(*peer.Peer)
	if creds.exist() && !creds.allow(primary) { // let gRPC report the error
		return
	}

	// Stats handlers come first, because they may add metadata, such as a trace ID.
	if handlers := c.probed.Stats; len(handlers) > 0 {
		ctx = r.stats.begin(ctx, handlers, &stats.RPCTagInfo{FullMethodName: r.Method, FailFast: failFast},
			primary, r.message, len(r.Message))
	}

	md, _ := metadata.FromOutgoingContext(ctx)
	delete(md, wire.ChainKey) // handlers receive the chain in the request itself
	if len(md) > 0 {
		if turn.CheckMetadata(md) != nil { // let gRPC report the error
			return
		}
		r.Metadata = wire.MetadataToProto(md)
	}

	if creds.exist() {
		fetched, err := r.fetchCredentials(ctx, creds, c.authority, primary)
		if err != nil {
			// Save the error, which the call's first attempt returns. A real RPC would ask the
			// credentials a second time.
			r.stats.end(nil, nil, err)
			r.Credentials = &client.Credentials{Err: err}
			return
		}
		encoded, ok := c.encodeCredentials(fetched)
		if !ok {
			// They are too large for the stream, or invalid, which gRPC must report.
			return
		}
		r.Credentials = cl.NewCredentials(encoded, on)
	}
	r.Mux = r
}

// canMultiplex returns the fail-fast setting in opts, and whether all of them work without an RPC.
func canMultiplex(opts []grpc.CallOption) (failFast, multiplex bool) {
	failFast = true
	for _, o := range opts {
		switch o := o.(type) {
		case grpc.FailFastCallOption:
			failFast = o.FailFast
		case grpc.StaticMethodCallOption, levelOption, groupOption, grpc.HeaderCallOption, grpc.TrailerCallOption,
			grpc.MaxRecvMsgSizeCallOption, grpc.MaxSendMsgSizeCallOption, grpc.PerRPCCredsCallOption:
		case grpc.ForceCodecCallOption, grpc.ForceCodecV2CallOption: // see hasCustomCodec
		default:
			return failFast, false
		}
	}
	return failFast, true
}

// HandleReply implements client.MuxReceiver.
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

// unpack copies a multiplexed reply, if any, into the caller's response, header and trailer. A
// multiplexed call travels on the session's stream instead of in an RPC of its own, so unpack does
// what gRPC's client would. err is the call's result so far, and end its final one. r.muxReply is
// nil if the call was an ordinary RPC, or has no reply.
func (r *request) unpack(err error) (end error) {
	a := r.muxReply
	maxSize := r.limits.receive
	defer func() { r.stats.end(a, r.response, end) }() // notifies gRPC's stats handlers, if any
	if a == nil {
		return err
	}

	// As in gRPC, a call that has failed has a header and a trailer too.
	for _, o := range r.opts {
		switch o := o.(type) {
		case grpc.HeaderCallOption:
			*o.HeaderAddr = r.headerOf(a)
		case grpc.TrailerCallOption:
			*o.TrailerAddr = trailerOf(a)
		}
	}
	if err != nil {
		return err
	}
	if size := len(a.GetMessage()); size > maxSize {
		return statusReplyTooLarge(fmt.Sprintf("grpc: received message larger than max (%d vs. %d)", size, maxSize))
	}
	m := messageOf(r.response) // nil unless the response is a protobuf message
	if m == nil {
		return statusUnmarshal(errors.New("the destination is not a protobuf message"))
	}

	// A wire.Raw holds a message's encoded bytes. An entry replica, which forwards the call of a
	// plain gRPC client, uses one, because it only passes the reply on and needs no copy.
	if raw, ok := m.(*wire.Raw); ok {
		raw.Init(a.GetMessage())
		return nil
	}
	if err := proto.Unmarshal(a.GetMessage(), m); err != nil {
		return statusUnmarshal(err)
	}
	return nil
}

// isTrailersOnly reports whether gRPC would send a reply without a header.
func isTrailersOnly(r *pb.Reply) bool { return len(r.GetStatus()) > 0 && len(r.GetHeader()) == 0 }

// headerOf returns the header that gRPC's client would report for a reply. r.forwarded is set if
// this process is an entry replica, which makes the call on behalf of a stock gRPC client.
func (r *request) headerOf(reply *pb.Reply) metadata.MD {
	if isTrailersOnly(reply) {
		return nil
	}

	// gRPC adds the content type to every header, but a multiplexed reply does not carry it.
	md := wire.MetadataFromProto(reply.GetHeader())
	if hasSucceeded := len(reply.GetStatus()) == 0; r.forwarded && hasSucceeded {
		return md // the entry replica would only remove the content type again
	}
	return withValue(md, "content-type", wire.ContentType)
}

// trailerOf returns the trailer that gRPC's client would report for a reply.
func trailerOf(r *pb.Reply) metadata.MD {
	md := wire.MetadataFromProto(r.GetTrailer())
	if len(r.GetStatus()) > 0 {
		var st spb.Status
		if proto.Unmarshal(r.GetStatus(), &st) == nil && len(st.GetDetails()) > 0 {
			md = withValue(md, wire.StatusDetailsKey, string(r.GetStatus()))
		}
	}
	if isTrailersOnly(r) {
		md = withValue(md, "content-type", wire.ContentType)
	}
	if md == nil {
		return metadata.MD{}
	}
	return md
}

// withValue sets a key of md, which it allocates if necessary.
func withValue(md metadata.MD, key, value string) metadata.MD {
	if md == nil {
		md = metadata.MD{}
	}
	md[key] = []string{value}
	return md
}
