package understudy_test

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/replica"
)

// guestBook keeps its entries in storage of its own, and has no snapshots.
type guestBook struct {
	testpb.UnimplementedTestServiceServer
	names []string
}

func (b *guestBook) ApplyWrite(name []byte) error {
	b.names = append(b.names, string(name))
	return nil
}

func (b *guestBook) Ping(ctx context.Context, req *testpb.PingRequest) (*testpb.PingResponse, error) {
	name := []byte(req.GetValue())
	err := understudy.RecordWrite(ctx, name, func() error { return b.ApplyWrite(name) })
	return &testpb.PingResponse{Value: strings.Join(b.names, ", ")}, err
}

// Replica b joins by log replay, which applies the write that the handler recorded on replica a.
func ExampleRecordWrite() {
	register := func(s grpc.ServiceRegistrar) { testpb.RegisterTestServiceServer(s, new(guestBook)) }
	g := group{etcd: memory.NewStore(), register: register}
	join := func(name string) (stop func()) {
		return g.joinWith(name, replica.LogReplay(register, 64<<20), pingStreams,
			replica.WithPrimaryOnly(testpb.TestService_Ping_FullMethodName))
	}
	stopA := join("a")
	conn := g.dial()
	sign := func(name string) {
		reply, err := testpb.NewTestServiceClient(conn).Ping(context.Background(), &testpb.PingRequest{Value: name})
		must(err)
		fmt.Println(reply.GetValue())
	}
	sign("Ada")
	defer join("b")()
	stopA()
	sign("Grace")
	must(conn.Close())
	// Output:
	// Ada
	// Ada, Grace
}

// An existing service's clock hook takes no context.
func Example_clockHook() {
	var now func() time.Time
	s := &service{ping: func(ctx context.Context, _ *testpb.PingRequest) {
		fmt.Println("replicated time:", now().Equal(understudy.Now(ctx)))
	}}
	g := group{memory.NewStore(), func(to grpc.ServiceRegistrar) {
		now = replica.NewEnv(to).Now
		s.register(to)
	}, pingStreams}
	defer g.join("a")()
	conn := g.dial()
	defer conn.Close()
	_, err := testpb.NewTestServiceClient(conn).Ping(context.Background(), new(testpb.PingRequest))
	must(err)
	// Output: replicated time: true
}
