package frontend

import (
	"testing"

	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/wire"
)

// A message lists credentials once, but each of its calls gets a copy. Under a high header limit, a
// message of 100 KiB could otherwise make the primary allocate 500 MiB.
func TestLargeCredentialsNeedRPCUnderAnyHeaderLimit(t *testing.T) {
	s := &muxServer{maxHeaderSize: 1 << 20}
	large := decodeMetadata(wire.MetadataToProto(metadata.MD{"k": make([]string, 30_000)}))
	small := decodeMetadata(wire.MetadataToProto(metadata.Pairs("authorization", "token")))

	if s.acceptsMetadata("/a.B/C", large, small) {
		t.Errorf("credentials of %d bytes were accepted", large.size)
	}
	if !s.acceptsMetadata("/a.B/C", small, large) {
		t.Errorf("a call's own metadata of %d bytes was refused", large.size)
	}
}
