//go:build unix

package e2e

import (
	"context"
	"flag"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

var etcdLatency = flag.Duration("etcd-latency", 0, "delay the responses to transactions in TestElectionContract")

// slowKV delays the response to each transaction by etcdLatency.
type slowKV struct{ pb.KVClient }

func (k slowKV) Txn(ctx context.Context, in *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	defer time.Sleep(*etcdLatency)
	return k.KVClient.Txn(ctx, in, opts...)
}
