package frontend

import (
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// A header or a trailer above wire.MaxHeaderListSize cannot be sent, so the client would not learn
// the outcome of its call. These limits, in bytes, keep a trailer smaller, although HTTP/2 carries
// a status both in base64 and with up to three bytes for each one.
const (
	maxStatusSize       = 1 << 20
	maxResponseMetadata = 8 << 20
)

// shortenedMessageSize is how many bytes of its message an oversized status keeps.
const shortenedMessageSize = 1 << 10

// limitStatus returns err, or a shortened status if it is too large. That has the same code, which
// tells the client whether the call had an effect.
func limitStatus(err error) error {
	if err == nil {
		return nil
	}

	s := status.Convert(err)
	size := proto.Size(s.Proto())
	if size <= maxStatusSize {
		return err
	}

	start := s.Message()[:min(len(s.Message()), shortenedMessageSize)]
	return status.Errorf(s.Code(), "%s (understudy: shortened, because the status has %d bytes; the limit is %d)",
		strings.ToValidUTF8(start, ""), size, maxStatusSize)
}

// checkMetadataSize returns an error if a handler's header or trailer is too large to send.
func checkMetadataSize(all ...metadata.MD) error {
	for _, md := range all {
		if size := headerSize(md); size > maxResponseMetadata {
			return status.Errorf(codes.Internal, "understudy: invalid response metadata: %d bytes (limit %d)",
				size, maxResponseMetadata)
		}
	}
	return nil
}
