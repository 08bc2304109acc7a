package pausenode

import (
	"context"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/kv"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

const (
	fillMethod = "/bench.Filler/Fill"
	rowBytes   = 1 << 10
	rowsPerMiB = (1 << 20) / rowBytes
)

var (
	// counts has the number of writes of each key, so that a caller can detect a lost or repeated
	// one.
	counts = understudy.NewTable[*wrapperspb.UInt64Value]("counts")
	filler = understudy.NewTable[*wrapperspb.BytesValue]("filler")

	fillerService = testservice.Describe("bench.Filler", testservice.Unary("Fill", fill))
)

// Tables returns the tables of the service.
func Tables() []understudy.Declaration { return []understudy.Declaration{counts, filler} }

// Register registers the service. Its Put counts the writes of a key, and its Get returns that
// number as text.
func Register(r grpc.ServiceRegistrar) {
	kv.RegisterKVServer(r, counter{})
	r.RegisterService(&fillerService, struct{}{})
}

// Options returns the options of the service's methods. Get is read-only, so a takeover must
// prevent stale reads at the former primary.
func Options() []replica.Option {
	return []replica.Option{replica.WithReadOnly(kv.KV_Get_FullMethodName),
		replica.WithKey(kv.KV_Put_FullMethodName, "key"), replica.WithKey(kv.KV_Get_FullMethodName, "key")}
}

type counter struct{ kv.UnimplementedKVServer }

func (counter) Get(ctx context.Context, req *kv.GetRequest) (*kv.Record, error) {
	n, _ := counts.Get(ctx, understudy.Key(req.GetKey()))
	return &kv.Record{Value: fmt.Append(nil, n.GetValue())}, nil
}

func (counter) Put(ctx context.Context, r *kv.Record) (*kv.PutReply, error) {
	n, _ := counts.Get(ctx, understudy.Key(r.GetKey()))
	counts.Put(ctx, understudy.Key(r.GetKey()), wrapperspb.UInt64(n.GetValue()+1))
	return new(kv.PutReply), nil
}

// fill creates the rows of one MiB.
func fill(_ any, ctx context.Context, mib *wrapperspb.Int64Value) (*kv.PutReply, error) {
	row := wrapperspb.Bytes(make([]byte, rowBytes))
	for i := range rowsPerMiB {
		filler.Put(ctx, understudy.Path(fmt.Sprintf("%06d/%04d", mib.GetValue(), i)), row)
	}
	return new(kv.PutReply), nil
}
