package replica_test

import (
	"context"
	"fmt"
	"io"
	"log"
	"log/slog"
	"sync"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
)

// observedState is an empty state that calls onRestore while it is restored.
type observedState struct{ onRestore func() }

func (*observedState) Snapshot() (func(io.Writer) error, error) {
	return func(io.Writer) error { return nil }, nil
}

func (s *observedState) Restore(io.Reader) error {
	s.onRestore()
	return nil
}

// Status reports the progress of a replica until it has joined.
func ExampleTransferStatus() {
	var serving sync.WaitGroup
	defer serving.Wait()
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	etcd := memory.NewStore()
	for _, name := range []string{"a", "b"} {
		state := new(observedState)
		r, err := replica.New(ctx, "etcd:///echo", replica.State(state), pingStreams, replica.WithName(name),
			replica.WithStore(etcd.Client("echo")), replica.WithLogger(slog.New(slog.DiscardHandler)))
		if err != nil {
			log.Fatal(err)
		}
		state.onRestore = sync.OnceFunc(func() {
			if t := r.Status().Transfer; t != nil {
				fmt.Println(name, "is", t.Phase, "with a backlog of", t.Backlog)
			}
		})
		s := grpc.NewServer(interceptor.ServerOptions(r)...)
		testpb.RegisterTestServiceServer(r.Registrar(s), echoService{})
		serving.Go(func() { _ = r.Serve(ctx, s, listen()) })
		if err := r.Ready(ctx); err != nil {
			log.Fatal(err)
		}
		fmt.Println(name, "is ready")
	}
	// Output:
	// a is ready
	// b is restoring with a backlog of 0
	// b is ready
}
