package wire

import (
	"maps"
	"slices"
	"strings"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// MetadataToProto converts md to entries sorted by key, so that the result is deterministic.
func MetadataToProto(md metadata.MD) []*pb.MetadataEntry {
	if len(md) == 0 {
		return nil
	}
	var es []*pb.MetadataEntry
	for _, k := range slices.Sorted(maps.Keys(md)) {
		e := &pb.MetadataEntry{Key: k}
		for _, v := range md[k] {
			e.Values = append(e.Values, []byte(v)) // -bin values need not be UTF-8
		}
		es = append(es, e)
	}
	return es
}

// MetadataFromProto is the inverse of MetadataToProto.
func MetadataFromProto(es []*pb.MetadataEntry) metadata.MD {
	var md metadata.MD
	for _, e := range es {
		if md == nil {
			md = metadata.MD{}
		}
		for _, v := range e.GetValues() {
			md[e.GetKey()] = append(md[e.GetKey()], string(v))
		}
	}
	return md
}

// Keys in the gRPC header of a streaming call's RPC, which the client hides from the caller.
const (
	// FinalHeaderKey marks a header that a server interceptor has sent. The client then does not
	// wait for the handler's header.
	FinalHeaderKey = "understudy-final-header"
	// CompressorKey names the compressor of the responses, if any. The client needs it to apply its
	// receive limit, and gRPC does not reveal it. A multiplexed reply has it in its trailer.
	CompressorKey = "understudy-compressor"
)

// MarshalMetadata encodes md deterministically.
func MarshalMetadata(md metadata.MD) ([]byte, error) {
	return proto.MarshalOptions{Deterministic: true}.Marshal(&pb.Metadata{Entries: MetadataToProto(md)})
}

// UnmarshalMetadata is the inverse of MarshalMetadata.
func UnmarshalMetadata(b []byte) (metadata.MD, error) {
	var m pb.Metadata
	if err := proto.Unmarshal(b, &m); err != nil {
		return nil, err
	}
	return MetadataFromProto(m.GetEntries()), nil
}

// IsDroppedKey reports whether key belongs to the protocol, or is one that gRPC omits from the
// metadata of a response.
func IsDroppedKey(key string) bool {
	switch key {
	case "content-type", "user-agent", "te", "grpc-message-type", "grpc-encoding", "grpc-message", "grpc-status",
		"grpc-timeout", HeaderKey:
		return true
	}
	return strings.HasPrefix(key, ":")
}
