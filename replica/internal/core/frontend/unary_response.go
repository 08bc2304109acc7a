package frontend

import (
	"context"
	"strings"
	"sync"
	"unicode/utf8"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/protocodec"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// response does for a multiplexed call or a forwarded read what gRPC's server does for an RPC:
// it collects the header and the trailer, and encodes them with the message or the status. It is
// safe for concurrent use.
type response struct {
	mu            sync.Mutex // guards the fields below
	head, trailer metadata.MD
	headerSent    bool
	closed        bool // the attempt was canceled or has ended
}

// SetHeader implements grpc.ServerTransportStream.
func (r *response) SetHeader(md metadata.MD) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.headerSent || r.closed {
		return turn.ErrHeaderSent
	}
	r.head = metadata.Join(r.head, md)
	return nil
}

// SendHeader implements grpc.ServerTransportStream. The header is sent with the reply.
func (r *response) SendHeader(md metadata.MD) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case r.closed:
		return status.FromContextError(context.Canceled).Err()
	case r.headerSent:
		return turn.ErrHeaderSent
	}
	r.head = metadata.Join(r.head, md)
	r.headerSent = true
	return nil
}

// SetTrailer implements grpc.ServerTransportStream. It fails once the attempt was canceled or has
// ended.
func (r *response) SetTrailer(md metadata.MD) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed {
		return turn.ErrHeaderSent
	}
	r.trailer = metadata.Join(r.trailer, md)
	return nil
}

// close rejects further metadata.
func (r *response) close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.closed = true
}

// take closes r and returns its metadata, in the form that setMetadata accepts. There,
// turn.HeaderSentKey records a call of SendHeader.
func (r *response) take() (header, trailer metadata.MD) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.closed = true
	if r.headerSent {
		r.head = withValues(r.head, turn.HeaderSentKey, "")
	}
	return r.head, r.trailer
}

// encode completes the reply to a multiplexed call, as gRPC's server would for an RPC. It adds the
// header and the trailer that r has collected, and the message or the status of err. It returns the
// error that the client receives. r accepts no metadata afterwards.
func (r *response) encode(reply *pb.Reply, message []byte, err error) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.closed = true

	// As in an RPC, metadata that HTTP/2 would reject fails the call.
	hasHeader := r.headerSent || len(r.head) > 0
	header, trailer, invalid := deliverable(r.head, r.trailer)
	if invalid != nil {
		err = invalid
	}

	if err == nil {
		reply.Message = message
	} else {
		reply.Status = marshalStatus(err)

		// gRPC treats an error after a header differently from one without: it retries only the
		// latter. If the handler's header has no fields, add the content type, as an RPC would, so
		// that the client can tell that there was one.
		hasEmptyHeader := hasHeader && len(header) == 0
		if hasEmptyHeader && invalid == nil {
			header = metadata.Pairs("content-type", wire.ContentType)
		}
	}

	reply.Header = wire.MetadataToProto(header)
	reply.Trailer = wire.MetadataToProto(trailer)
	return err
}

// marshalResponse encodes the result of the interceptors, unless that is an error.
func marshalResponse(value any, err error) ([]byte, error) {
	if err != nil || value == nil { // gRPC sends nil as an empty message
		return nil, err
	}
	if raw, ok := value.(*wire.Raw); ok {
		return raw.Bytes, nil
	}
	if m := protocodec.MessageOf(value); m != nil {
		value = m
	}
	message, err := executor.Marshal(value)
	if err != nil {
		return nil, status.Errorf(codes.Internal, "grpc: error while marshaling: %v", err)
	}
	return message, nil
}

// responseSize returns the encoded size of the interceptors' result, in bytes.
func responseSize(value any) int {
	if raw, ok := value.(*wire.Raw); ok {
		return len(raw.Bytes)
	}
	return proto.Size(protocodec.MessageOf(value))
}

// marshalStatus encodes the status that gRPC's server would send for err.
func marshalStatus(err error) []byte {
	st, ok := status.FromError(limitStatus(err))
	if !ok {
		st = status.FromContextError(err)
	}
	p := st.Proto()
	if !utf8.ValidString(p.GetMessage()) {
		p.Message = string([]rune(p.Message)) // replaces each invalid byte with U+FFFD
	}
	b, err := proto.Marshal(p)
	if err != nil { // gRPC omits the details too
		p.Details = nil
		b, _ = proto.Marshal(p)
	}
	return b
}

// deliverable returns the header and the trailer that the client of an RPC would receive, and the
// error with which it would fail the call.
func deliverable(header, trailer metadata.MD) (_, _ metadata.MD, err error) {
	if header, err = deliverableFields(header); err != nil {
		return nil, nil, err
	}
	trailer, err = deliverableFields(trailer)
	return header, trailer, err
}

// deliverableFields returns the part of the response metadata md that an RPC would deliver, for a
// reply that bypasses gRPC's transport. It omits the keys that gRPC drops, and fails if HTTP/2
// would reject a field (RFC 9113, section 8.2.1). That is more lenient than turn.CheckMetadata.
func deliverableFields(md metadata.MD) (metadata.MD, error) {
	var fields metadata.MD
	for key, values := range md {
		if len(values) == 0 || wire.IsDroppedKey(key) {
			continue
		}

		isBinary := strings.HasSuffix(key, "-bin") // sent in base64, so any value is valid
		valid := key != "" && !strings.ContainsFunc(key, isInvalidInKey)
		for _, v := range values {
			isValidValue := isBinary || !strings.ContainsFunc(v, isInvalidInValue)
			valid = valid && isValidValue
		}
		if !valid {
			return nil, status.Errorf(codes.Internal,
				"understudy: invalid response metadata %.100q; use a lowercase key, with -bin for a binary value", key)
		}
		if fields == nil {
			fields = metadata.MD{}
		}
		fields[key] = values
	}

	if err := checkMetadataSize(fields); err != nil {
		return nil, err
	}
	return fields, nil
}

func isInvalidInKey(r rune) bool {
	return (r < 'a' || r > 'z') && (r < '0' || r > '9') && !strings.ContainsRune("!#$%&'*+-.^_`|~", r)
}

func isInvalidInValue(r rune) bool {
	isControl := r < ' ' || r == 0x7f
	return isControl && r != '\t'
}

// setMetadata sets a handler's response metadata. ctx must be the context after the interceptors,
// which may filter the metadata. They get copies, because the reply log may hold the originals.
//
// The header is lost if an interceptor has already sent one. The handler cannot learn that, because
// it runs on every replica. turn.HeaderSentKey marks a header for which the handler has called
// SendHeader.
func setMetadata(ctx context.Context, header, trailer metadata.MD) {
	if header[turn.HeaderSentKey] != nil {
		header = header.Copy()
		delete(header, turn.HeaderSentKey)
		_ = grpc.SendHeader(ctx, header)
	} else if len(header) > 0 {
		_ = grpc.SetHeader(ctx, header.Copy())
	}
	if len(trailer) > 0 {
		_ = grpc.SetTrailer(ctx, trailer.Copy())
	}
}

// forwardMetadata is setMetadata for a reply to an entry replica, which calls setMetadata in turn.
// It returns an error for metadata that would break the RPC between the replicas.
func forwardMetadata(ctx context.Context, header, trailer metadata.MD) error {
	if len(header) == 0 && len(trailer) == 0 {
		return nil
	}

	validHeader, validTrailer, err := deliverable(header, trailer)
	if len(header) > 0 && len(validHeader) == 0 && err == nil { // the response must not be trailers-only
		validHeader = metadata.Pairs("content-type", wire.ContentType)
	}
	_ = grpc.SetHeader(ctx, validHeader)
	_ = grpc.SetTrailer(ctx, validTrailer)
	return err
}
