package demo

import (
	"context"
	"encoding/json"
	"flag"
	"io"
	"net"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

// counter is a minimal service that counts its calls.
type counter struct{ calls atomic.Int64 }

var counterDesc = testservice.Describe("test.Counter", testservice.Unary("Add",
	func(c *counter, _ context.Context, _ *emptypb.Empty) (*wrapperspb.Int64Value, error) {
		return wrapperspb.Int64(c.calls.Add(1)), nil
	}))

func (c *counter) Snapshot() (func(io.Writer) error, error) {
	calls := c.calls.Load()
	return func(w io.Writer) error { return json.NewEncoder(w).Encode(calls) }, nil
}

func (c *counter) Restore(r io.Reader) error {
	var calls int64
	err := json.NewDecoder(r).Decode(&calls)
	c.calls.Store(calls)
	return err
}

// verifyCount compares the number of successful calls with each replica's count.
func verifyCount(answered int64, counted map[string]int64, _ string) (v Verdict) {
	for name, n := range counted {
		if n != answered {
			v.Lost++
			v.Addf("%s has counted %d calls, %d were answered", name, n, answered)
		}
	}
	return v
}

func runReplica(args []string) int {
	var cfg ReplicaConfig
	flags := flag.NewFlagSet("replica", flag.ContinueOnError)
	cfg.Flags(flags, "counter")
	if Parse(flags, args, cfg.Check) != nil {
		return 2
	}
	c := new(counter)
	r := &Replica{State: func() any { return c.calls.Load() }}
	return r.Run(cfg, os.Stdin, os.Stdout, os.Stderr, func(ctx context.Context, hook func(replica.Failover)) error {
		lis, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return err
		}
		joined, err := replica.New(ctx, "etcd://"+cfg.Etcd+"/"+cfg.Group, replica.State(c), replica.WithName(cfg.Name),
			replica.WithFailoverHook(hook))
		if err != nil {
			return err
		}
		r.SetReplica(joined)
		server := grpc.NewServer(interceptor.ServerOptions(joined)...)
		joined.Registrar(server).RegisterService(&counterDesc, c)
		return joined.Serve(ctx, server, lis)
	})
}

// adder is a Load with a single caller.
type adder struct {
	Recorder
	conn     *grpc.ClientConn
	answered int64
	stopping atomic.Bool
	calling  sync.WaitGroup
}

func (a *adder) Start() {
	a.calling.Go(func() {
		for !a.stopping.Load() {
			began := time.Now()
			count := new(wrapperspb.Int64Value)
			err := a.conn.Invoke(context.Background(), "/test.Counter/Add", &emptypb.Empty{}, count)
			a.Add(began, err)
			if err == nil {
				a.answered++
			}
		}
	})
}

func (a *adder) Stop() any {
	a.stopping.Store(true)
	a.calling.Wait()
	return a.answered
}

func runClient(args []string) int {
	var cfg ProcessConfig
	flags := flag.NewFlagSet("client", flag.ContinueOnError)
	cfg.Flags(flags, "counter")
	if Parse(flags, args, cfg.Check) != nil {
		return 2
	}
	conn, err := grpc.NewClient("replicated://"+cfg.Etcd+"/"+cfg.Group,
		append(interceptor.DialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		return 1
	}
	a := &adder{conn: conn}
	if a.Serve(context.Background(), os.Stdin, os.Stdout, a) != nil || conn.Close() != nil {
		return 1
	}
	return 0
}

// lineWatcher collects a demo's output and calls line for each write.
type lineWatcher struct {
	strings.Builder
	line func(string)
}

func (w *lineWatcher) Write(b []byte) (int, error) {
	w.line(string(b))
	return w.Builder.Write(b)
}

func singleReplicaDemo() *Runner {
	config := Config{Duration: time.Minute, NoKill: true, Replicas: 1, Level: understudy.Reflected}
	return &Runner{Config: config, Group: "counter",
		Workload: "1 caller", Verify: Verifier(verifyCount)}
}

func TestRunPassesResultsToVerify(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and two processes")
	}
	interrupt, end := context.WithCancel(t.Context())
	out := &lineWatcher{line: func(line string) {
		if strings.Contains(line, "calls/s") {
			end()
		}
	}}
	p := singleReplicaDemo()
	verified := 0
	p.Verify = Verifier(func(answered int64, counted map[string]int64, reference string) Verdict {
		verified++
		if answered == 0 || counted["a"] != answered || reference != "a" {
			t.Errorf("client counted %d calls, replicas %v; want equal, nonzero counts", answered, counted)
		}
		return Verdict{Duplicated: 1}
	})
	ok, err := p.Run(t.Context(), interrupt, out)
	if err != nil || ok || verified != 1 {
		t.Errorf("Run() = %v, %v with %d Verify calls; want false, nil with 1", ok, err, verified)
	}
	if !strings.Contains(out.String(), "failed=0 lost=0 duplicated=1") {
		t.Error(out.String())
	}
}

// A client crash loses its observations. The run must fail without reporting lost calls.
func TestRunFailsIfClientCrashes(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and two processes")
	}
	p := singleReplicaDemo()
	out := &lineWatcher{line: func(line string) {
		if strings.Contains(line, "calls/s") {
			p.client.Kill()
		}
	}}
	ok, err := p.Run(t.Context(), t.Context(), out)
	if err != nil || ok {
		t.Errorf("Run() = %v, %v; want false, nil", ok, err)
	}
	if last := out.String(); !strings.Contains(last, " lost=0 ") || strings.Contains(last, "calls=0 ") {
		t.Errorf("want a result line with some calls and lost=0")
	}
	if !strings.Contains(out.String(), "client exited unexpectedly: signal: killed") {
		t.Error("output does not report the client's exit")
	}
	t.Log(out.String())
}

func TestRunInterruptedDuringStartup(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and two processes")
	}
	interrupt, end := context.WithCancel(t.Context())
	end()
	ok, err := singleReplicaDemo().Run(t.Context(), interrupt, &lineWatcher{line: func(string) {}})
	if ok || err == nil || err.Error() != "interrupted" {
		t.Errorf("Run() = %v, %v; want false, interrupted", ok, err)
	}
}
