package workload

import (
	"context"
	"fmt"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/kv"
	"github.com/understudy-rpc/understudy/bench/node"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

const (
	keyReplicaName = "key-replica"

	// countMethod takes a kv.Record, and counts the calls for its key. It replies with a kv.Record
	// whose key is that count in decimal, and whose value is that of the request.
	countMethod = "/bench.Keys/Count"
)

var (
	keyCounters = understudy.NewTable[*wrapperspb.Int64Value]("counters")
	keyService  = testservice.Describe("bench.Keys", testservice.Unary("Count", countCall).Key("key"))
)

func countCall(_ any, ctx context.Context, request *kv.Record) (*kv.Record, error) {
	key := understudy.Path(request.GetKey())
	counter, _ := keyCounters.Get(ctx, key)
	next := counter.GetValue() + 1
	keyCounters.Put(ctx, key, wrapperspb.Int64(next))
	return &kv.Record{Key: fmt.Sprint(next), Value: request.GetValue()}, nil
}

// runKeyReplica runs a replica of the benchmark keyed-writes. All callers have one principal.
func runKeyReplica(args []string, out, errOut io.Writer) error {
	cfg, err := node.Parse(keyReplicaName, args, out, errOut, nil)
	if err != nil {
		return err
	}

	principal := func(context.Context) string { return "client" }
	return cfg.Serve(node.Service{
		Kind:     replica.Tables(keyCounters),
		Register: func(r grpc.ServiceRegistrar) { r.RegisterService(&keyService, struct{}{}) },
		Options:  []replica.Option{replica.WithStockClients(), replica.WithPrincipal(principal)},
	})
}
