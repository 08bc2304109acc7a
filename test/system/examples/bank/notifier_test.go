package bank

import (
	"context"
	"net"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

// notifier replaces the example's notifier. It records each call with its ID, for the audit.
type notifier struct {
	bankpb.UnimplementedNotifierServer

	mu          sync.Mutex        // guards the fields below
	notices     map[string]string // notification text by idempotency key
	redelivered int               // number of duplicate calls
	verdict     demo.Verdict      // records keys reused with a different text
}

func newNotifier() *notifier { return &notifier{notices: map[string]string{}} }

// Notify records the notice.
func (n *notifier) Notify(ctx context.Context, notice *bankpb.Notice) (*emptypb.Empty, error) {
	id := ""
	if ids := metadata.ValueFromIncomingContext(ctx, "idempotency-key"); len(ids) > 0 {
		id = ids[0]
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	text, known := n.notices[id]
	switch {
	case !known:
		n.notices[id] = notice.GetText()
	case text == notice.GetText():
		n.redelivered++
	default:
		n.verdict.Duplicated++
		n.verdict.Addf("notifications %q and %q have the same key %q", text, notice.GetText(), id)
	}
	return &emptypb.Empty{}, nil
}

// serve starts the notifier in this process and returns its address.
func (n *notifier) serve() (addr string, stop func(), err error) {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", nil, err
	}
	server := grpc.NewServer()
	bankpb.RegisterNotifierServer(server, n)
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(lis) })
	return lis.Addr().String(), func() { server.Stop(); serving.Wait() }, nil
}
