package workload

import (
	"context"
	"flag"
	"io"
	"net/http"
	"runtime"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/jobs"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/node"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/replica"
)

const ttlReplicaName = "ttl-replica"

// The methods take a jobs.Timers, and return a jobs.Reply. Each writes the first Count keys of the
// queue. Their TTLs end within a second after the given time.
const (
	putExpiringMethod = "/bench.TTLs/PutExpiring" // rows of 100 bytes with a TTL
	endTasksMethod    = "/bench.TTLs/EndTasks"    // what ended tasks leave, without the time that their attempts take
	startTasksMethod  = "/bench.TTLs/StartTasks"  // tasks that each send a request to the provider
)

const ttlTaskName = "payout"

var (
	ttlRows = understudy.NewTable[*wrapperspb.BytesValue]("sessions")
	ttlRow  = wrapperspb.Bytes(make([]byte, 98))
	ttlTask = understudy.NewTask[*jobs.Reply, *jobs.Reply](ttlTaskName, 48*time.Hour)

	ttlService = testservice.Describe("bench.TTLs",
		newTTLMethod("PutExpiring", func(ctx context.Context, key understudy.Path, term time.Duration) {
			ttlRows.Put(ctx, key, ttlRow, understudy.TTL(term))
		}),
		newTTLMethod("EndTasks", func(ctx context.Context, key understudy.Path, term time.Duration) {
			turn.TxFromContext(ctx).EndTask(ttlTaskName, string(key), understudy.Now(ctx), term)
		}),
		newTTLMethod("StartTasks", func(ctx context.Context, key understudy.Path, _ time.Duration) {
			ttlTask.Start(ctx, key, new(jobs.Reply))
		}))
)

func newTTLMethod(name string, write func(context.Context, understudy.Path, time.Duration)) testservice.Method {
	return testservice.Unary(name, func(_ any, ctx context.Context, t *jobs.Timers) (*jobs.Reply, error) {
		term := max(time.UnixMicro(t.DueUnixUs).Sub(understudy.Now(ctx)), time.Millisecond)
		for i := range uint64(t.Count) {
			// In production, the order of the keys is unrelated to that of their times.
			spread := time.Duration(understudy.Rand(ctx).Int64N(int64(time.Second)))
			write(ctx, understudy.Key(t.Queue, i), term+spread)
		}
		return new(jobs.Reply), nil
	}).Key("queue")
}

// runTTLReplica runs a replica on which the collections benchmark measures TTLs.
func runTTLReplica(args []string, out, errOut io.Writer) error {
	var provider string
	cfg, err := node.Parse(ttlReplicaName, args, out, errOut, func(f *flag.FlagSet) {
		f.StringVar(&provider, "provider", "", "the `URL` that tasks request")
	})
	if err != nil {
		return err
	}
	defer runtime.KeepAlive(meter.NewBallast(true))

	run := func(ctx context.Context, _ string, _ *jobs.Reply) (*jobs.Reply, error) {
		return nil, requestURL(ctx, provider)
	}
	return cfg.Serve(node.Service{
		Kind:     replica.Tables(ttlRows, ttlTask.Handle(run, nil)),
		Register: func(r grpc.ServiceRegistrar) { r.RegisterService(&ttlService, struct{}{}) },
		Options:  []replica.Option{replica.WithStateQuota(1 << 30)},
	})
}

func requestURL(ctx context.Context, url string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	return resp.Body.Close()
}
