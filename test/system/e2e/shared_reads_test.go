//go:build unix

package e2e

import (
	"context"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/testutil/storeload"
)

func TestReadsShareTheRequestsToEtcd(t *testing.T) {
	addr := embeddedEtcd(t)
	storeload.CheckSharedReads(t, func(count func()) election.Store {
		client, err := clientv3.New(clientv3.Config{
			Endpoints:   []string{addr},
			Logger:      zap.NewNop(),
			DialOptions: []grpc.DialOption{grpc.WithStatsHandler(requestCounter(count))},
		})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { client.Close() })
		return election.NewEtcdStore(client)
	})
}

// requestCounter is called for each RPC that gRPC sends, including hedges and retries.
type requestCounter func()

func (count requestCounter) HandleRPC(_ context.Context, s stats.RPCStats) {
	if _, ok := s.(*stats.OutHeader); ok {
		count()
	}
}

func (requestCounter) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (requestCounter) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (requestCounter) HandleConn(context.Context, stats.ConnStats)                       {}
