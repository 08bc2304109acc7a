//go:build unix

package e2e

import (
	"context"
	"errors"
	"net"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// kineKV rejects transactions on several keys with the error of kine 0.17.
type kineKV struct{ pb.KVClient }

func (k kineKV) Txn(ctx context.Context, in *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	if len(in.GetCompare()) > 1 {
		return nil, status.Error(codes.InvalidArgument, "etcdserver: unsupported operations in txn request")
	}
	return k.KVClient.Txn(ctx, in, opts...)
}

func TestServeRejectsKine(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), electionTestTimeout)
	defer cancel()
	client := dialEtcd(t, embeddedEtcd(t))
	client.KV = clientv3.NewKVFromKVClient(kineKV{clientv3.RetryKVClient(client)}, client)
	state := ledger.New(0)
	r, err := replica.New(ctx, "etcd:///g", replica.State(state), replica.WithName("a"),
		replica.WithStore(election.NewEtcdStore(client)))
	if err != nil {
		t.Fatal(err)
	}
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	state.Register(r.Registrar(s))
	if err := r.Serve(ctx, s, lis); !errors.Is(err, election.ErrUnsupported) {
		t.Errorf("Serve = %v, want ErrUnsupported", err)
	}
}
