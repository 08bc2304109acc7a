package bank

import (
	"context"
	"fmt"
	"io"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
)

// Notifier is a plain gRPC service. A task can deliver a call more than once, so it
// deduplicates by idempotency key. A real one would store the keys durably, and expire them.
type Notifier struct {
	bankpb.UnimplementedNotifierServer

	mu        sync.Mutex // guards the fields below
	out       io.Writer
	delivered map[string]bool // by idempotency key
}

// NewNotifier returns a notifier that writes each notice to out, as one line.
func NewNotifier(out io.Writer) *Notifier { return &Notifier{out: out, delivered: map[string]bool{}} }

// Notify delivers the notice, unless an earlier call with the same key has done so.
func (n *Notifier) Notify(ctx context.Context, notice *bankpb.Notice) (*emptypb.Empty, error) {
	keys := metadata.ValueFromIncomingContext(ctx, "idempotency-key")
	if len(keys) == 0 {
		return nil, status.Error(codes.InvalidArgument, "the call has no idempotency-key")
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.delivered[keys[0]] {
		return &emptypb.Empty{}, nil
	}
	if _, err := fmt.Fprintln(n.out, notice.GetText()); err != nil {
		return nil, err
	}
	n.delivered[keys[0]] = true
	return &emptypb.Empty{}, nil
}
