package rownode

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"runtime"
	"runtime/metrics"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/kv"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/replica"
)

const (
	fillMethod   = "/bench.Rows/Fill"
	updateMethod = kv.KV_Put_FullMethodName
)

var (
	records = understudy.NewTable[*kv.Record]("records")
	service = testservice.Describe("bench.Rows", testservice.Unary("Fill", fill))
)

func fill(_ any, ctx context.Context, first *wrapperspb.Int64Value) (*kv.PutReply, error) {
	for i := range BatchRows {
		row := newRow(int(first.GetValue())+i, 0)
		records.Put(ctx, understudy.Path(row.GetKey()), row)
	}
	return new(kv.PutReply), nil
}

type updater struct{ kv.UnimplementedKVServer }

// Put fails for a missing row, so the load also checks the restarts that precede it.
func (updater) Put(ctx context.Context, row *kv.Record) (*kv.PutReply, error) {
	if old, _ := records.Get(ctx, understudy.Path(row.GetKey())); old.GetKey() != row.GetKey() {
		return nil, status.Errorf(codes.DataLoss, "row %s is missing", row.GetKey())
	}
	records.Put(ctx, understudy.Path(row.GetKey()), row)
	return new(kv.PutReply), nil
}

func runReplica(cfg config, out, errOut io.Writer) (err error) {
	clients, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	peers, err := net.Listen("tcp", cfg.peers)
	if err != nil {
		return err
	}
	j, err := disk.Open(cfg.dir, disk.Sync)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, j.Close()) }()

	opts := []replica.Option{replica.WithName(cfg.name), replica.WithPeerListener(peers, nil, nil),
		replica.WithJournal(j), replica.WithKey(updateMethod, "key..."),
		replica.WithLogger(slog.New(slog.NewTextHandler(errOut, nil)))}
	if cfg.quota > 0 {
		opts = append(opts, replica.WithStateQuota(cfg.quota))
	}
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	r, err := replica.New(ctx, "etcd://"+cfg.target, replica.Tables(records), opts...)
	if err != nil {
		return err
	}

	go func() {
		defer cancel()
		handle := func(_ context.Context, c Command) (Report, error) { return report(r, c), nil }
		_ = process.NewLink[Command, Report](out).Serve(ctx, os.Stdin, handle) // the parent notices the exit
	}()
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	r.Registrar(s).RegisterService(&service, struct{}{})
	kv.RegisterKVServer(r.Registrar(s), updater{})
	return r.Serve(ctx, s, clients)
}

func report(r *replica.Replica, c Command) Report {
	if c.Do == DoMemory {
		runtime.GC()
	}

	samples := []metrics.Sample{{Name: "/gc/cycles/total:gc-cycles"}, {Name: "/gc/heap/live:bytes"}}
	metrics.Read(samples)
	now := r.Status()
	return Report{Ready: now.NotReadyReason == "", InSync: len(now.InSync),
		Collections: samples[0].Value.Uint64(), Heap: samples[1].Value.Uint64()}
}
