package transport

import (
	"context"
	"errors"
	"fmt"
	"math"
	"reflect"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	grpcproto "google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/grpcprobe"
	"github.com/understudy-rpc/understudy/internal/protocodec"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/transport/internal/route"
)

// request is a unary call. It is marshalled once, so that its frames and all of its attempts carry
// identical bytes.
type request struct {
	client.Request
	message, response any
	conn              *grpc.ClientConn
	group             int // groupConn.id
	invoker           grpc.UnaryInvoker
	opts              []grpc.CallOption
	limits            limits
	canonical         bool      // a retry by another process must have the same bytes
	forwarded         bool      // the call is a stock client's
	toOwnGroup        bool      // a replica of the called group forwards it
	muxReply          *pb.Reply // reply to a multiplexed attempt, or nil
	stats             muxStats  // active during a multiplexed attempt
}

// marshal encodes the message. As in gRPC, nil is an empty message.
//
// r.canonical is set if the call has an idempotency key, whose retry by another process must have
// the same bytes.
func (r *request) marshal() (err error) {
	if r.message == nil {
		r.message = new(emptypb.Empty)
	}
	m := messageOf(r.message)
	if m == nil || !reflect.TypeOf(r.message).Comparable() {
		return fmt.Errorf("the request is a %T, not a protobuf message", r.message)
	}
	r.Message, err = wire.MarshalInput(m) // deterministic, so another replica's retry of a nested call is identical
	if err == nil && r.canonical {
		r.Message = wire.Canonical(m, r.Message)
	}
	return err
}

// attempt is one RPC of a call. It is the RPC's context, which selects the replica, and its codec,
// which sends the bytes that were marshalled once. The protocol header travels in the request's
// metadata and in the reply's trailer.
type attempt struct {
	route.Choice
	request *request

	body    []byte        // the message of the RPC
	buffers [1]mem.Buffer // backs the result of Marshal

	received wire.Header
	size     uint32 // size of the reply message, in bytes
	trailer  metadata.MD
}

// Invoke implements client.Attempt. It sends the unary call to the named replica as one gRPC RPC,
// with the protocol header h in its metadata, and reads the replica's header from the trailer.
func (r *request) Invoke(ctx context.Context, replica string, h wire.Header) client.AttemptResult {
	r.muxReply = nil // discard the reply to an earlier, multiplexed attempt
	if creds := r.Credentials; creds != nil && creds.Err != nil {
		// The call was to be multiplexed, but its per-RPC credentials returned an error. Report
		// that as this attempt's result, instead of letting gRPC ask them again. Sent is set
		// because the same failure in an RPC sets it: gRPC asks only after it has picked a
		// connection.
		r.Credentials = nil
		return client.AttemptResult{Err: creds.Err, Failure: failureOf(creds.Err), Sent: true}
	}

	// If the previous attempt was multiplexed, the stats handlers have yet to see its end.
	r.stats.end(nil, nil, errRetriedAsRPC)

	// The primary trusts the calls that an entry replica forwards. Check here that the stock
	// client's credentials have not been revoked while the call was waiting or retrying.
	if r.forwarded {
		if err := client.AuthorizeAttempt(ctx, false); err != nil {
			return deniedAttempt(err)
		}
	}

	// a serves as the RPC's context, from which our balancer reads the replica. It is also the
	// RPC's codec, so that every attempt sends the same bytes as the backups have received.
	a := new(attempt)
	a.request = r
	a.Group = r.group
	a.Replica = replica
	a.AnswerKey = wire.HeaderKey
	a.OnPick = r.Queued
	if a.OnPick != nil {
		// The caller of a one-way method blocks until r.Queued reports that gRPC has the call.
		// Release it even if gRPC fails before it picks a connection.
		defer a.OnPick()
	}

	// The request may begin with embedded metadata. If that could push it over a size limit, the
	// prefix travels in the RPC's metadata instead.
	var prefix []byte
	prefix, a.body = r.split()
	if !r.ReadOnly {
		// If the reply exceeds our receive limit, gRPC discards it with its order entries, yet the
		// caller learns that the write was executed. Declare the limit, so that the primary sends
		// such a reply only once the write is stable.
		h.SetReplyLimit(r.limits.receive)
	}
	ctx = withHeader(ctx, &h)
	if len(prefix) > 0 {
		ctx = metadata.AppendToOutgoingContext(ctx, wire.PrefixKey, string(prefix))
	}
	a.WithParent(ctx)

	opts := append(slices.Clip(r.opts), attemptMarker{}, grpc.ForceCodecV2(a), grpc.Trailer(&a.trailer))
	err := r.invoker(a, r.Method, r.message, r.response, r.conn, opts...)
	end := client.AttemptResult{Err: err, Failure: failureOf(err), Sent: a.Picked(), Resent: a.Resent(),
		Size: int(a.size)}
	readTrailer(&end, a.trailer, &a.received)
	a.classifySizeError(&end)

	for _, o := range r.opts { // hide the protocol header from the caller
		switch o := o.(type) {
		case grpc.HeaderCallOption:
			delete(*o.HeaderAddr, wire.HeaderKey)
		case grpc.TrailerCallOption:
			delete(*o.TrailerAddr, wire.HeaderKey)
		}
	}
	return end
}

// deniedAttempt returns the result of an attempt that client.AuthorizeAttempt has denied. A
// temporary denial, such as a rate limit's, does not end the call, which an earlier attempt may
// have executed.
func deniedAttempt(err error) client.AttemptResult {
	if code := status.Code(err); code == codes.Unavailable || code == codes.ResourceExhausted {
		return client.AttemptResult{Err: err, Failure: client.FailureUnavailable}
	}
	return client.AttemptResult{Err: err, Failure: client.FailureOther}
}

// split returns the message for an RPC, and the embedded metadata if that must travel beside it.
// gRPC's size limits would otherwise count bytes that the caller has not sent.
func (r *request) split() (prefix, body []byte) {
	if r.PrefixSize == 0 || r.toOwnGroup ||
		wire.MaxCompressedSize(len(r.Message)) <= min(r.limits.send, wire.MinMessageLimit) {
		return nil, r.Message
	}
	return r.Message[:r.PrefixSize], r.Message[r.PrefixSize:]
}

// classifySizeError refines a ResourceExhausted result. gRPC uses that code both for an oversized
// request, which was not executed, and for an oversized reply, whose call was. A handler may also
// return such an error from a call of its own. The result stays unchanged unless the error's text
// and the trailer identify one of the first two cases.
func (a *attempt) classifySizeError(result *client.AttemptResult) {
	if result.Failure != client.FailureExhausted {
		return
	}

	h := result.Header // nil unless the replica's trailer has arrived
	text := status.Convert(result.Err).Message()
	sending := grpcprobe.IsSendLimit(text)
	receiving := grpcprobe.IsReceiveLimit(text)

	// The content type is in the trailer only if the server has sent neither a header nor a reply.
	trailersOnly := a.trailer["content-type"] != nil
	mayBeRequest := sending || trailersOnly
	switch {
	case !sending && !receiving:
		// The error concerns another resource, such as a quota.
	case h == nil && mayBeRequest:
		// A proxy fails an oversized reply in the same way, after the call was executed. Blame the
		// request only if the size in the text is the request's.
		transmitted := wire.TransmittedSize(a.body, compressorOf(a.request.opts), 0)
		if grpcprobe.MatchesSize(text, len(a.body), transmitted) {
			result.Failure = client.FailureRequestSize
		}
	case h == nil && !a.request.ReadOnly && !grpcprobe.MatchesLimit(text, a.request.limits.receive):
		// A write's reply has exceeded another limit than ours, such as a proxy's. The primary
		// makes a write stable first only if its reply exceeds ours. A failover could still undo
		// this one, so do not report it as executed.
	case h == nil, h.OrderNum > 0 && h.Code == 0:
		// The reply was too large: either gRPC has given up before the trailer, or the trailer
		// shows that the handler ran and returned OK.
		result.Failure = client.FailureReplySize
		result.Err = statusReplyTooLarge(text)
	}
}

// withHeader puts h into the outgoing metadata, replacing any header inherited from another call.
func withHeader(ctx context.Context, h *wire.Header) context.Context {
	if md, _ := metadata.FromOutgoingContext(ctx); md[wire.HeaderKey] != nil || md[wire.PrefixKey] != nil {
		delete(md, wire.HeaderKey)
		delete(md, wire.PrefixKey)
		ctx = metadata.NewOutgoingContext(ctx, md)
	}
	return metadata.AppendToOutgoingContext(ctx, wire.HeaderKey, h.MetadataValue())
}

// readTrailer decodes the trailer's protocol header, if any, into h and records it in result.
func readTrailer(result *client.AttemptResult, trailer metadata.MD, h *wire.Header) {
	if values := trailer[wire.HeaderKey]; len(values) > 0 {
		// A server interceptor that retries the handler adds several headers; the last one counts.
		result.HeaderErr = h.FromMetadata(values[len(values)-1:])
		if result.HeaderErr == nil {
			result.Header = h
		}
	}
}

func failureOf(err error) client.Failure {
	switch status.Code(err) {
	case codes.Canceled, codes.DeadlineExceeded:
		return client.FailureCanceled
	case codes.Unavailable:
		return client.FailureUnavailable
	case codes.ResourceExhausted:
		return client.FailureExhausted
	}
	return client.FailureOther
}

// Name implements encoding.CodecV2. It is empty, so that the RPC has the default content type.
func (a *attempt) Name() string { return "" }

// Marshal implements encoding.CodecV2.
func (a *attempt) Marshal(v any) (mem.BufferSlice, error) {
	if v != a.request.message {
		return nil, errors.New("understudy: an interceptor replaced the request; it must come before Understudy's")
	}
	a.buffers[0] = (*mem.SliceBuffer)(&a.body)
	return a.buffers[:], nil
}

// Unmarshal implements encoding.CodecV2.
func (a *attempt) Unmarshal(data mem.BufferSlice, v any) error {
	a.size = uint32(data.Len())
	return protocodec.Codec{}.Unmarshal(data, v)
}

func messageOf(v any) proto.Message { return protocodec.MessageOf(v) }

// limits are a call's maximum message sizes, in bytes.
type limits struct{ send, receive int }

// limitsOf combines the limits in the call options with those in the service config, as gRPC does.
func limitsOf(opts []grpc.CallOption, maxRequest, maxReply *int) limits {
	l := limits{send: math.MaxInt, receive: wire.DefaultReceiveLimit}
	if maxReply != nil {
		l.receive = *maxReply
	}
	for _, o := range opts {
		switch o := o.(type) {
		case grpc.MaxSendMsgSizeCallOption:
			l.send = o.MaxSendMsgSize
		case grpc.MaxRecvMsgSizeCallOption:
			l.receive = o.MaxRecvMsgSize
		}
	}
	if maxRequest != nil {
		l.send = min(l.send, *maxRequest)
	}
	if maxReply != nil {
		l.receive = min(l.receive, *maxReply)
	}
	return l
}

// maxSizeWithHeader is the maximum size of a stream message that includes the protocol header.
const maxSizeWithHeader = wire.MaxInMessage + 2*wire.MaxHeader

// hasCustomCodec reports whether opts select a format other than protobuf. Another implementation
// of protobuf is accepted, but each attempt overrides it.
func hasCustomCodec(opts []grpc.CallOption) bool {
	return slices.ContainsFunc(opts, func(o grpc.CallOption) bool {
		name := grpcproto.Name
		switch o := o.(type) {
		case grpc.ForceCodecCallOption:
			name = o.Codec.Name()
		case grpc.ForceCodecV2CallOption:
			name = o.CodecV2.Name()
		case grpc.CustomCodecCallOption:
			name = o.Codec.String()
		case grpc.ContentSubtypeCallOption:
			name = o.ContentSubtype
		}
		return name != grpcproto.Name && name != ""
	})
}
