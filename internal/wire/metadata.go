package wire

import (
	"maps"
	"slices"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// MetadataToProto wraps metadata, in the same order on every replica.
func MetadataToProto(md metadata.MD) []*pb.MetadataEntry {
	if len(md) == 0 {
		return nil
	}
	var es []*pb.MetadataEntry
	for _, k := range slices.Sorted(maps.Keys(md)) {
		e := &pb.MetadataEntry{Key: k}
		for _, v := range md[k] {
			e.Values = append(e.Values, []byte(v)) // -bin values needn't be UTF-8
		}
		es = append(es, e)
	}
	return es
}

// MetadataFromProto reads metadata.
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

// metadataTag is how a message begins that carries what its handler may read of the caller's
// metadata: a field with the second-highest number there is. It is a part of what is ordered, so
// that every replica's handler reads the same.
var metadataTag = string(protowire.AppendTag(nil, headerField-1, protowire.BytesType))

// PutMetadata returns what goes in front of a message to carry metadata.
func MetadataPrefix(md metadata.MD) ([]byte, error) {
	b, err := MarshalMetadata(md)
	return protowire.AppendBytes([]byte(metadataTag), b), err
}

// CutMetadata splits a message into the metadata that it carries, if it does, and the rest.
func SplitMetadata(b []byte) (md metadata.MD, message []byte, err error) {
	if len(b) < len(metadataTag) || string(b[:len(metadataTag)]) != metadataTag {
		return nil, b, nil
	}
	carried, n := protowire.ConsumeBytes(b[len(metadataTag):])
	if n < 0 {
		return nil, nil, errMalformedHeader
	}
	md, err = UnmarshalMetadata(carried)
	return md, b[len(metadataTag)+n:], err
}

// MetadataBytes is what an output of a streaming call has that is its header metadata.
func MarshalMetadata(md metadata.MD) ([]byte, error) {
	return proto.MarshalOptions{Deterministic: true}.Marshal(&pb.Metadata{Entries: MetadataToProto(md)})
}

// MetadataOf is the inverse of MetadataBytes.
func UnmarshalMetadata(b []byte) (metadata.MD, error) {
	var m pb.Metadata
	if err := proto.Unmarshal(b, &m); err != nil {
		return nil, err
	}
	return MetadataFromProto(m.GetEntries()), nil
}
