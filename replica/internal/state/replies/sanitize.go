package replies

import (
	"maps"
	"slices"
	"strings"
	"unicode/utf8"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// Sanitize ensures that r can be sent to the client and stored in a checkpoint, identically on
// every replica. Like gRPC, it repairs invalid UTF-8 and drops details that cannot be marshaled. It
// replaces an oversized reply with an error.
func (r *Reply) Sanitize(method string) {
	r.Header = withUTF8Keys(r.Header)
	r.Trailer = withUTF8Keys(r.Trailer)

	if r.Status != nil {
		r.Status.Message = validUTF8(r.Status.GetMessage())
		for _, detail := range r.Status.GetDetails() { // the handler may not have marshaled them deterministically
			if m, err := detail.UnmarshalNew(); err == nil {
				_ = anypb.MarshalFrom(detail, m, proto.MarshalOptions{AllowPartial: true, Deterministic: true})
			}
		}
		if len(r.Status.GetDetails()) > 0 {
			if _, err := proto.Marshal(r.Status); err != nil {
				r.Status.Details = nil
			}
		}
	}

	if size := r.Size() - replyOverhead; size > wire.MaxMessage {
		*r = Reply{OrderNum: r.OrderNum, Status: TooLarge(method, size, wire.MaxMessage).Proto()}
	}
}

// ShortenRequestURLs removes the secret parts of a failed request's URL from the error of r. The
// primary calls it for a reply that it is about to log, because every journal keeps that text.
func (r *Reply) ShortenRequestURLs() {
	if r.Status != nil {
		r.Status.Message = logs.ShortenRequestURLs(r.Status.GetMessage())
	}
}

// withUTF8Keys returns md, or a copy in which the keys are UTF-8. HTTP/2 rejects such a key in
// either form.
func withUTF8Keys(md metadata.MD) metadata.MD {
	valid := true
	for key := range md {
		valid = valid && utf8.ValidString(key)
	}
	if valid {
		return md
	}
	repaired := metadata.MD{}
	for _, key := range slices.Sorted(maps.Keys(md)) {
		repaired[validUTF8(key)] = md[key]
	}
	return repaired
}

// validUTF8 replaces each invalid byte with U+FFFD, as gRPC does.
func validUTF8(s string) string {
	if utf8.ValidString(s) {
		return s
	}
	return string([]rune(s))
}

// tooLargeText precedes the size in the text of TooLarge. Digests and idempotency records have that
// text, so it cannot change.
const tooLargeText = " was executed, but its reply has "

// TooLarge returns the status that replaces a reply of size bytes.
func TooLarge(method string, size, limit int) *status.Status {
	return status.Newf(codes.ResourceExhausted,
		"understudy: %s%s%d bytes (limit %d)", method, tooLargeText, size, limit)
}

// WithRollbackText returns s, unless s is the result of TooLarge. It then returns a status that
// also says that the writes were discarded. Call it only for a method that rolls back after an
// error. s may be nil.
func WithRollbackText(s *spb.Status, method string) *spb.Status {
	if codes.Code(s.GetCode()) != codes.ResourceExhausted {
		return s
	}
	size, isTooLarge := strings.CutPrefix(s.GetMessage(), "understudy: "+method+tooLargeText)
	if !isTooLarge {
		return s
	}
	return status.Newf(codes.ResourceExhausted,
		"understudy: %s has run, but its reply has %s; its writes were discarded", method, size).Proto()
}

// MarshalError returns the error for a reply that cannot be marshaled. It normalizes the space that
// the protobuf library varies between builds, so that all replicas produce the same text.
func MarshalError(method string, err error) error {
	return status.Errorf(codes.Internal, "understudy: marshal reply of %s: %s", method,
		strings.ReplaceAll(validUTF8(err.Error()), "\u00a0", " "))
}
