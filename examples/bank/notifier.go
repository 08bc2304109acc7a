package main

import (
	"context"
	"net"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/examples/internal/demo"
)

// notifier is an ordinary server. All that it knows of replication is that a call may come again,
// with the same id: then nobody gets a second message.
type notifier struct {
	bankpb.UnimplementedNotifierServer

	mu    sync.Mutex        // guards what follows
	told  map[string]string // the texts, by their calls' ids
	again int               // calls came that had come before
	found demo.Verdict      // of these, the ones with another text
}

func newNotifier() *notifier { return &notifier{told: map[string]string{}} }

// Notify would send a message to somebody's phone.
func (n *notifier) Notify(ctx context.Context, notice *bankpb.Notice) (*emptypb.Empty, error) {
	id := ""
	if ids := metadata.ValueFromIncomingContext(ctx, "understudy-call-id"); len(ids) > 0 {
		id = ids[0]
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	text, known := n.told[id]
	switch {
	case !known:
		n.told[id] = notice.GetText()
	case text == notice.GetText():
		n.again++
	default:
		n.found.Duplicated++
		n.found.Find("the notifier was told %q and %q by one id, %q", text, notice.GetText(), id)
	}
	return &emptypb.Empty{}, nil
}

// serve serves in this process, at an address that it returns, until stop is called.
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
