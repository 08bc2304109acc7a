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

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

// counter is the smallest example: it counts its calls.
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

// judgeCount compares the calls that were answered with those that each replica has counted.
func judgeCount(answered int64, counted map[string]int64, _ string) (v Verdict) {
	for name, n := range counted {
		if n != answered {
			v.Lost++
			v.Find("%s has counted %d calls, %d were answered", name, n, answered)
		}
	}
	return v
}

func playReplica(args []string) int {
	var cfg ReplicaConfig
	flags := flag.NewFlagSet("replica", flag.ContinueOnError)
	cfg.Flags(flags, "counter")
	if Parse(flags, args, cfg.Check) != nil {
		return 2
	}
	c := new(counter)
	r := &Replica{State: func() any { return c.calls.Load() }}
	return r.Run(cfg, os.Stdin, os.Stdout, os.Stderr, func(ctx context.Context, told func(replica.Failover)) error {
		lis, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return err
		}
		joined, err := replica.New(ctx, "etcd://"+cfg.Etcd+"/"+cfg.Group, replica.State(c), replica.WithName(cfg.Name),
			replica.WithFailoverHook(told))
		if err != nil {
			return err
		}
		r.Joined(joined)
		server := grpc.NewServer(interceptor.ServerOptions(joined)...)
		joined.Registrar(server).RegisterService(&counterDesc, c)
		return joined.Serve(ctx, server, lis)
	})
}

// adder is one caller.
type adder struct {
	Calls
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

func playClient(args []string) int {
	var cfg Part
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

// script is where a play writes; each line goes to its watcher first.
type script struct {
	strings.Builder
	line func(string)
}

func (s *script) Write(b []byte) (int, error) {
	s.line(string(b))
	return s.Builder.Write(b)
}

func alone() *Play {
	return &Play{Config: Config{Duration: time.Minute, NoKill: true, Replicas: 1}, Group: "counter", Cast: "1 caller",
		Judge: Judging(judgeCount)}
}

// What the callers and the replicas know reaches the judge.
func TestPlayIsJudged(t *testing.T) {
	if testing.Short() {
		t.Skip("starts an etcd and two processes")
	}
	early, end := context.WithCancel(t.Context())
	out := &script{line: func(line string) {
		if strings.Contains(line, "calls/s") {
			end()
		}
	}}
	p := alone()
	judged := 0
	p.Judge = Judging(func(answered int64, counted map[string]int64, reference string) Verdict {
		if judged++; answered == 0 || counted["a"] != answered || reference != "a" {
			t.Errorf("the callers know of %d calls, the replicas of %v", answered, counted)
		}
		return Verdict{Duplicated: 1}
	})
	ok, err := p.Run(t.Context(), early, out)
	if err != nil || ok || judged != 1 {
		t.Errorf("ok %v, %v, judged %d times", ok, err, judged)
	}
	if !strings.Contains(out.String(), "failed=0 lost=0 duplicated=1") {
		t.Error(out.String())
	}
}

// A client that dies takes along what its callers know: that isn't ok, and isn't taken for calls
// lost.
func TestPlayWithoutItsClient(t *testing.T) {
	if testing.Short() {
		t.Skip("starts an etcd and two processes")
	}
	p := alone()
	out := &script{line: func(line string) {
		if strings.Contains(line, "calls/s") {
			p.client.Kill()
		}
	}}
	ok, err := p.Run(t.Context(), t.Context(), out)
	if err != nil || ok {
		t.Errorf("ok %v, %v", ok, err)
	}
	if last := out.String(); !strings.Contains(last, " lost=0 ") || strings.Contains(last, "calls=0 ") {
		t.Errorf("the last line is wrong")
	}
	if !strings.Contains(out.String(), "client ended by itself: signal: killed") {
		t.Error("the end of the client isn't told")
	}
	t.Log(out.String())
}

// Ctrl-C before the callers begin ends all at once.
func TestPlayEndsBeforeItBegins(t *testing.T) {
	if testing.Short() {
		t.Skip("starts an etcd and two processes")
	}
	early, end := context.WithCancel(t.Context())
	end()
	ok, err := alone().Run(t.Context(), early, &script{line: func(string) {}})
	if ok || err == nil || err.Error() != "interrupted" {
		t.Errorf("ok %v, %v", ok, err)
	}
}
