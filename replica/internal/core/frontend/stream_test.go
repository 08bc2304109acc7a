package frontend

import (
	"context"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// trailerRecorder is a grpc.ServerStream that records its trailer.
type trailerRecorder struct {
	grpc.ServerStream
	trailer metadata.MD
}

func (t *trailerRecorder) SetTrailer(md metadata.MD) { t.trailer = md }

// The client must receive NOT_PRIMARY rather than Canceled, so that it resumes the call elsewhere.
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
		t.Errorf("got %v with reason %v (trailer error %v), want Unavailable with NOT_PRIMARY",
			err, h.RejectReason, bad)
	}
}
