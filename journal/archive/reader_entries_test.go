package archive

import (
	"slices"
	"testing"

	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func TestChangingAnEntryChangesNoOtherPrincipal(t *testing.T) {
	t.Parallel()
	prefix, err := wire.MetadataPrefix(metadata.Pairs(wire.PrincipalKey, "ada"))
	if err != nil {
		t.Fatal(err)
	}
	opening := wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, Number: 1}

	for _, request := range [][]byte{prefix, slices.Concat(prefix, opening.Wrap(nil)), prefix} {
		var e Entry
		openStreams{}.describeRequest(&e, &logEntry{message: &pb.LoggedMessage{Message: request}})
		if got := wire.Principal(e.Metadata); got != "ada" {
			t.Fatalf("the principal is %q, want ada", got)
		}
		e.Metadata[wire.PrincipalKey][0] = "eve"
	}
}
