package server

import (
	"context"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// trailed is an RPC, of which the trailer is kept.
type trailerRecorder struct {
	grpc.ServerStream
	trailer metadata.MD
}

func (t *trailerRecorder) SetTrailer(md metadata.MD) { t.trailer = md }

// Whatever a streaming call waited for when its primary was deposed, its source is told to go to
// the next one, and not that the call was cancelled.
func TestDeposedPrimaryRedirectsStreamingCall(t *testing.T) {
	t.Parallel()
	ctx, end := context.WithCancelCause(t.Context())
	m := member.New(ctx, end, member.Config{Stats: new(member.Stats)})
	end(member.ErrDeposed)
	rpc := new(trailerRecorder)
	c := &serverStream{ServerStream: rpc, m: m}
	err := c.finish(status.FromContextError(ctx.Err()).Err())
	var h wire.Header
	if bad := h.FromMetadata(rpc.trailer.Get(wire.HeaderKey)); bad != nil || status.Code(err) != codes.Unavailable ||
		h.RejectReason != pb.RejectReason_REJECT_REASON_NOT_PRIMARY {
		t.Errorf("the source is told %v, and %v (%v)", err, h.RejectReason, bad)
	}
}
