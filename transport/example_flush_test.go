package transport_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	server "github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

type auditLog struct{}

func (auditLog) record(_ context.Context, event *wrapperspb.StringValue) (*emptypb.Empty, error) {
	if event.GetValue() == "" {
		return nil, status.Error(codes.InvalidArgument, "empty event")
	}
	fmt.Println("recorded", event.GetValue())
	return new(emptypb.Empty), nil
}

// auditDesc stands for generated code. Record has option (understudy.v1.one_way) = true.
var auditDesc = testservice.Describe("example.Audit", testservice.Unary("Record", auditLog.record).OneWay())

func ExampleFlush() {
	ctx := context.Background()
	store := memory.NewStore()
	conn, err := grpc.NewClient("replicated:///audit", append(
		interceptor.DialOptions(transport.WithStore(store.Client("audit"))),
		grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()

	// The calls are accepted although the group is not running yet.
	for _, event := range []string{"login", "", "logout"} {
		if err := conn.Invoke(ctx, "/example.Audit/Record", wrapperspb.String(event), new(emptypb.Empty)); err != nil {
			log.Fatal(err)
		}
	}
	stop := serveAudit(ctx, store)
	defer stop()

	var failures *transport.FlushError
	if err := transport.Flush(ctx, conn); errors.As(err, &failures) {
		fmt.Println(failures.Failed, "failed:", status.Code(err))
	}
	// Output:
	// recorded login
	// recorded logout
	// 1 failed: InvalidArgument
}

func serveAudit(ctx context.Context, store *memory.Store) (stop func()) {
	r, err := server.New(ctx, "etcd:///audit", server.Stateless(), server.WithStore(store.Client("audit")))
	if err != nil {
		log.Fatal(err)
	}
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	r.Registrar(s).RegisterService(&auditDesc, auditLog{})
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	go func() { _ = r.Serve(ctx, s, lis) }()
	return func() { _ = r.Stop(ctx) }
}
