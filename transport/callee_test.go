package transport

import (
	"context"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/turn"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// After NotExecuted, the outbox resends a call with a new ticket, which no callee can deduplicate.
func TestUnusableChannelDoesNotReleaseInheritedCall(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	cl := client.NewGroupClient(ctx, logs.New(nil), clock.System(), nil, 2, client.Session{})
	ch := &channel{ctx: ctx, client: cl}

	tickets := []turn.Ticket{{SeqNum: 1, MaybeExecuted: true}, {SeqNum: 2}}
	results := ch.Deliver([]*pb.OneWayCall{{}, {}}, tickets, nil)

	if res := results[0]; res.NotExecuted || res.NoEffect || status.Code(res.Err) != codes.Unknown {
		t.Errorf("the inherited call has the result %+v, want an unknown outcome", res)
	}
	if res := results[1]; !res.NotExecuted {
		t.Errorf("the new call has the result %+v, want NotExecuted", res)
	}
}
