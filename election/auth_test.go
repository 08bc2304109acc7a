package election

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// loginServer requires a token for reads. It never responds to the first login.
type loginServer struct {
	pb.UnimplementedAuthServer
	pb.UnimplementedKVServer
	logins  atomic.Int32
	stalled chan struct{}
}

func (s *loginServer) Authenticate(ctx context.Context, _ *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	if s.logins.Add(1) == 1 {
		close(s.stalled)
		<-ctx.Done()
	}
	return &pb.AuthenticateResponse{Token: "valid"}, ctx.Err()
}

func (s *loginServer) Range(ctx context.Context, _ *pb.RangeRequest) (*pb.RangeResponse, error) {
	if metadata.ValueFromIncomingContext(ctx, rpctypes.TokenFieldNameGRPC)[0] != "valid" {
		return nil, rpctypes.ErrGRPCInvalidAuthToken
	}
	return &pb.RangeResponse{}, nil
}

func TestClientsShareOneLogin(t *testing.T) {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer()
	etcd := &loginServer{stalled: make(chan struct{})}
	pb.RegisterAuthServer(s, etcd)
	pb.RegisterKVServer(s, etcd)
	go func() { _ = s.Serve(lis) }()
	defer s.Stop()
	var wg sync.WaitGroup
	read := func(password string, mayFail bool) *clientv3.Client {
		client, err := Dial([]string{lis.Addr().String()}, nil, "root", password)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = client.Close() })
		wg.Go(func() {
			if _, err := client.Get(client.Ctx(), "key"); err != nil && !mayFail {
				t.Error(err)
			}
		})
		return client
	}
	first := read("secret", true)
	<-etcd.stalled
	for range 5 {
		read("secret", false)
	}
	read("other", false)
	_ = first.Close()
	wg.Wait()
	if got := etcd.logins.Load(); got != 3 {
		t.Errorf("%d logins, want that of the closed client and one per password", got)
	}
}
