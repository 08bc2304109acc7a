// Package ttlnode implements the replicas on which the collections benchmark measures TTLs.
package ttlnode

import (
	"context"
	"errors"
	"flag"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/signal"
	"runtime"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/jobs"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/replica"
)

// Name is the first argument of a process.
const Name = "ttl-node"

// The methods take a jobs.Timers, and return a jobs.Reply. Each writes the first Count keys of the
// queue. Their TTLs end within a second after the given time.
const (
	PutExpiring = "/bench.TTLs/PutExpiring" // rows of 100 bytes with a TTL
	EndTasks    = "/bench.TTLs/EndTasks"    // what ended tasks leave, without the time that their attempts take
	StartTasks  = "/bench.TTLs/StartTasks"  // tasks that each send a request to the provider
)

const taskName = "payout"

var (
	sessions = understudy.NewTable[*wrapperspb.BytesValue]("sessions")
	session  = wrapperspb.Bytes(make([]byte, 98))
	payout   = understudy.NewTask[*jobs.Reply, *jobs.Reply](taskName, 48*time.Hour)

	service = testservice.Describe("bench.TTLs",
		newMethod("PutExpiring", func(ctx context.Context, key understudy.Path, term time.Duration) {
			sessions.Put(ctx, key, session, understudy.TTL(term))
		}),
		newMethod("EndTasks", func(ctx context.Context, key understudy.Path, term time.Duration) {
			turn.TxFromContext(ctx).EndTask(taskName, string(key), understudy.Now(ctx), term)
		}),
		newMethod("StartTasks", func(ctx context.Context, key understudy.Path, _ time.Duration) {
			payout.Start(ctx, key, new(jobs.Reply))
		}))
)

func newMethod(name string, write func(context.Context, understudy.Path, time.Duration)) testservice.Method {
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

// A Report is the reply of a replica of the collections benchmark to every command.
type Report struct {
	IsPrimary      bool
	InSync, Timers int // the latter counts pending ones
	Executed       uint64
	CPU            time.Duration
	StateBytes     int    // as the quota counts them
	Heap           uint64 // live bytes; only for control.DoMemory
}

// NewReport returns the reply of r to a command.
func NewReport(r *replica.Replica, c control.Command) (Report, error) {
	now := r.Status()
	usage, err := meter.ReadUsage(nil)
	report := Report{
		IsPrimary: now.Role == replica.RolePrimary, InSync: len(now.InSync), Timers: now.Timers.Pending,
		Executed: now.Executed, CPU: usage.CPU(), StateBytes: now.State.Bytes,
	}
	if c.Do == control.DoMemory {
		runtime.GC()
		var stats runtime.MemStats
		runtime.ReadMemStats(&stats)
		report.Heap = stats.HeapAlloc
	}
	return report, err
}

// Main runs a replica until stdin is closed.
func Main(args []string, out, errOut io.Writer) error {
	var name, target, provider string
	if err := cli.Parse(Name, args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&name, "name", "", "the replica's `name`")
		f.StringVar(&target, "target", "", "the group's `target`")
		f.StringVar(&provider, "provider", "", "the `URL` that tasks request")
	}, func() error { return nil }); err != nil {
		return err
	}
	defer runtime.KeepAlive(meter.NewBallast(true))
	signal.Ignore(os.Interrupt) // the parent process handles Ctrl-C

	clients, err := net.Listen("tcp", control.AnyPort)
	if err != nil {
		return err
	}
	peers, err := net.Listen("tcp", control.AnyPort)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	run := func(ctx context.Context, _ string, _ *jobs.Reply) (*jobs.Reply, error) {
		return nil, get(ctx, provider)
	}
	r, err := replica.New(ctx, target, replica.Tables(sessions, payout.Handle(run, nil)),
		replica.WithName(name), replica.WithPeerListener(peers, nil, nil), replica.WithStateQuota(1<<30),
		replica.WithLogger(slog.New(slog.NewTextHandler(errOut, nil))))
	if err != nil {
		return err
	}

	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	r.Registrar(s).RegisterService(&service, struct{}{})
	served := make(chan error, 1)
	go func() { served <- r.Serve(ctx, s, clients) }()
	err = process.NewLink[control.Command, Report](out).Serve(ctx, os.Stdin,
		func(_ context.Context, c control.Command) (Report, error) { return NewReport(r, c) })
	cancel()
	return errors.Join(err, <-served)
}

func get(ctx context.Context, url string) error {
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
