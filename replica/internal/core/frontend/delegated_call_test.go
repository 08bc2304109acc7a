package frontend

import (
	"context"
	"errors"
	"reflect"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/forward"
)

// unverifiedStream is the RPC of a read that no interceptor has seen.
type unverifiedStream struct{ grpc.ServerStream }

func (unverifiedStream) Context() context.Context {
	md := metadata.Pairs(forward.ReaderKey, forward.Reader{Unverified: true}.Encode())
	return metadata.NewIncomingContext(context.Background(), md)
}

// The entry replica in the same process may be encoding that metadata for a retry.
func TestDelegatedMetadataIsACopyIfItDiffers(t *testing.T) {
	t.Parallel()
	sent := metadata.Pairs("user", "ada", wire.PrincipalKey, "root")
	original := sent.Copy()
	rpc := metadata.NewIncomingContext(t.Context(), metadata.Pairs(wire.GroupKey, "shard"))

	want := metadata.Pairs("user", "ada", wire.GroupKey, "shard")
	if got := delegatedMetadata(rpc, sent); !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
	if !reflect.DeepEqual(sent, original) {
		t.Errorf("the client's metadata has become %v", sent)
	}
}

// The entry replica skips the interceptors of a read, and the primary skips those of a write. The
// members of a group agree on which methods are read-only, but two shards need not.
func TestForwardedReadIsNeverExecutedAsAWrite(t *testing.T) {
	t.Parallel()
	s := new(Server)

	ordered := &call{header: wire.Header{SeqNum: 1}}
	if _, err := s.serveDelegated(t.Context(), ordered, nil, nil); !errors.Is(err, errNotReadOnly) {
		t.Errorf("the unary call returned %v, want %v", err, errNotReadOnly)
	}

	stream := &serverStream{ServerStream: unverifiedStream{}, method: new(executor.Method)}
	if err := s.serveForwardedStream(nil, stream); !errors.Is(err, errNotReadOnly) {
		t.Errorf("the stream returned %v, want %v", err, errNotReadOnly)
	}
}
