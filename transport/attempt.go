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
	"google.golang.org/grpc/encoding"
	grpcproto "google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/transport/internal/route"
)

// request is one unary call, and carries itself to whatever replica the source says. It was
// marshalled once, so that frames, the RPC and every further attempt carry the same bytes.
type request struct {
	client.Request
	message, response any
	conn              *grpc.ClientConn
	invoker           grpc.UnaryInvoker
	opts              []grpc.CallOption
	muxReply          *pb.Reply // what came, if the call has shared its session's stream
	stats             muxStats  // while it does
	first             *attempt  // room for the first RPC; nil: it has been used, or there is none
}

// newRequest makes one. A call that most likely needs an RPC has room for it.
func newRequest(multiplex bool) *request {
	if multiplex {
		return new(request)
	}
	r := new(struct {
		request
		first attempt
	})
	r.request.first = &r.first
	return &r.request
}

func standardCodec() encoding.CodecV2 { return encoding.GetCodecV2(grpcproto.Name) }

// marshal makes the message's bytes. No message is an empty one, as to gRPC.
func (r *request) marshal() (err error) {
	if r.message == nil {
		r.message = new(emptypb.Empty)
	}
	m := messageOf(r.message)
	if m == nil || !reflect.TypeOf(r.message).Comparable() {
		return fmt.Errorf("the request is a %T, not a protobuf message", r.message)
	}
	// a group's next primary makes the same bytes
	r.Message, err = proto.MarshalOptions{Deterministic: r.SeqNum != 0}.Marshal(m)
	return err
}

// attempt is one RPC of a call. It is the RPC's context, which selects the replica, and its codec,
// which sends the bytes that were marshalled once. The protocol header travels in the request's
// metadata and in the reply's trailer.
type attempt struct {
	route.Choice
	request *request

	buffers [1]mem.Buffer // backs the result of Marshal

	received wire.Header
	size     uint32 // of the reply's message
	trailer  metadata.MD
}

// Invoke implements source.Attempt.
func (r *request) Invoke(ctx context.Context, replica string, h wire.Header) client.AttemptResult {
	r.stats.end(nil, nil, errRetriedAsRPC)
	r.muxReply = nil
	a := r.first
	if r.first = nil; a == nil {
		a = new(attempt)
	}
	a.request, a.Replica = r, replica
	if a.OnPick = r.Queued; a.OnPick != nil { // gRPC takes no RPC that begins while its ClientConn closes
		defer a.OnPick()
	}
	a.WithParent(metadata.AppendToOutgoingContext(ctx, wire.HeaderKey, h.MetadataValue()))
	return a.invoke()
}

// invoke makes the RPC.
func (a *attempt) invoke() client.AttemptResult {
	r := a.request
	opts := append(slices.Grow(r.opts[:len(r.opts):len(r.opts)], 2), grpc.ForceCodecV2(a), grpc.Trailer(&a.trailer))
	err := r.invoker(a, r.Method, r.message, r.response, r.conn, opts...)
	r.hideHeader()
	end := client.AttemptResult{Err: err, Failure: failureOf(err), Sent: a.Picked(), Size: int(a.size)}
	if values := a.trailer.Get(wire.HeaderKey); len(values) > 0 {
		// A server interceptor that retries the handler adds several headers; the last one counts.
		if end.HeaderErr = a.received.FromMetadata(values[len(values)-1:]); end.HeaderErr == nil {
			end.Header = &a.received
		}
	}
	return end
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

// hideHeader takes our key out of the metadata that the caller asked for.
func (r *request) hideHeader() {
	for _, o := range r.opts {
		switch o := o.(type) {
		case grpc.HeaderCallOption:
			delete(*o.HeaderAddr, wire.HeaderKey)
		case grpc.TrailerCallOption:
			delete(*o.TrailerAddr, wire.HeaderKey)
		}
	}
}

// Name implements encoding.CodecV2: none, so that the content type is that of a call without a
// codec of its own.
func (a *attempt) Name() string { return "" }

// Marshal implements encoding.CodecV2.
func (a *attempt) Marshal(v any) (mem.BufferSlice, error) {
	if v != a.request.message {
		return nil, errors.New("understudy: an interceptor has replaced the request; it must come before Understudy's")
	}
	a.buffers[0] = (*mem.SliceBuffer)(&a.request.Message)
	return a.buffers[:], nil
}

// Unmarshal implements encoding.CodecV2.
func (a *attempt) Unmarshal(data mem.BufferSlice, v any) error {
	a.size = uint32(data.Len())
	return standardCodec().Unmarshal(data, v)
}

func messageOf(v any) proto.Message {
	switch v := v.(type) {
	case proto.Message:
		return v
	case protoadapt.MessageV1:
		return protoadapt.MessageV2Of(v)
	}
	return nil
}

// limits are how many bytes a caller lets a message have.
type limits struct{ send, receive int }

// limitsOf are those of the options, and of the service config.
func limitsOf(opts []grpc.CallOption, maxRequest, maxReply *int) limits {
	l := limits{math.MaxInt, math.MaxInt}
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

// small says whether a message may have no room for our header.
func (l limits) tooSmallForHeader() bool { return min(l.send, l.receive) < maxSizeWithHeader }

// roomForHeader is for a message that carries our header.
const maxSizeWithHeader = wire.MaxInMessage + 2*wire.MaxHeader

// foreignCodec says whether a call has a codec of its own.
func hasCustomCodec(opts []grpc.CallOption) bool {
	for _, o := range opts {
		switch o := o.(type) {
		case grpc.ForceCodecCallOption, grpc.ForceCodecV2CallOption, grpc.CustomCodecCallOption:
			return true
		case grpc.ContentSubtypeCallOption:
			if o.ContentSubtype != grpcproto.Name {
				return true
			}
		}
	}
	return false
}
