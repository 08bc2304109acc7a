package e2e

import (
	"context"
	"fmt"
	"net"
	"runtime"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/etcdproc"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// These tests run replicas and clients in the test process, so that they can detect goroutine
// leaks.

// blackhole starts a server that accepts connections and never responds.
func blackhole(t *testing.T) (addr string) {
	t.Helper()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { lis.Close() })
	go func() {
		var kept []net.Conn
		for {
			conn, err := lis.Accept()
			if err != nil {
				for _, conn := range kept {
					conn.Close()
				}
				return
			}
			kept = append(kept, conn)
		}
	}()
	return lis.Addr().String()
}

// serveInProcess runs a replica until ctx is done. ended receives the result of Serve.
func serveInProcess(t *testing.T, ctx context.Context, etcd, name string) (r *replica.Replica, ended chan error) {
	t.Helper()
	j := ledger.New(0)
	r, err := replica.New(ctx, "etcd://"+etcd+"/journal", replica.State(j), replica.WithName(name),
		replica.WithLevel(understudy.Stable))
	if err != nil {
		t.Fatal(err)
	}
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	j.Register(r.Registrar(s))
	ended = make(chan error, 1)
	go func() { ended <- r.Serve(ctx, s, lis) }()
	return r, ended
}

func dialInProcess(t *testing.T, etcd string) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient("replicated://"+etcd+"/journal",
		append(interceptor.DialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		t.Fatal(err)
	}
	return conn
}

func appendEntry(ctx context.Context, conn *grpc.ClientConn, call uint64, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	_, err := ledger.NewClient(conn).Append(ctx, ledger.Entry{Client: "here", Call: call}, "")
	return err
}

// eventually polls check until it returns nil.
func eventually(t *testing.T, check func() error) {
	t.Helper()
	if err := process.Poll(context.Background(), 10*time.Second+slack, check); err != nil {
		t.Fatal(err)
	}
}

// awaitNoGoroutines waits until all of the library's goroutines have exited.
func awaitNoGoroutines(t *testing.T) {
	t.Helper()
	eventually(t, func() error {
		stacks := make([]byte, 4<<20)
		for g := range strings.SplitSeq(string(stacks[:runtime.Stack(stacks, true)]), "\n\n") {
			for _, of := range []string{"replica", "transport", "election", "interceptor"} {
				if strings.Contains(g, "github.com/understudy-rpc/understudy/"+of) {
					return fmt.Errorf("leaked goroutine:\n%.1500s", g)
				}
			}
		}
		return nil
	})
}

// wantFast fails the test if f takes more than a few seconds.
func wantFast(t *testing.T, what string, f func()) {
	t.Helper()
	began := time.Now()
	f()
	took := time.Since(began).Round(time.Millisecond)
	t.Logf("%s took %v", what, took)
	if took > 2*time.Second+slack/4 {
		t.Errorf("%s was too slow: %v", what, took)
	}
}

// If etcd never responds, Close returns promptly, Serve returns when its context is done, and
// neither leaks goroutines.
func TestCloseWithoutEtcd(t *testing.T) {
	hole := blackhole(t)
	conn := dialInProcess(t, hole)
	if err := appendEntry(t.Context(), conn, 1, 300*time.Millisecond); err == nil {
		t.Error("call succeeded without etcd")
	}
	wantFast(t, "Close", func() { conn.Close() })

	ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
	defer cancel()
	_, ended := serveInProcess(t, ctx, hole, "a")
	wantFast(t, "Serve with a 500 ms timeout", func() { _ = <-ended }) // only the time matters
	wantFast(t, "goroutine shutdown", func() { awaitNoGoroutines(t) })
}

// While etcd hangs, the primary, campaigning backups and a client all shut down promptly, without
// leaking goroutines.
func TestStopWhileEtcdHangs(t *testing.T) {
	etcd := etcdproc.Start(t)
	link := newProxy(t, etcd.Addr())
	type served struct {
		r     *replica.Replica
		ended chan error
	}
	replicas := map[string]served{}
	hasPrimary := func(inSync int) func() error {
		return func() error {
			for _, s := range replicas {
				if now := s.r.Status(); now.Role == replica.RolePrimary && len(now.InSync) == inSync {
					return nil
				}
			}
			return fmt.Errorf("no primary has %d in-sync replicas", inSync)
		}
	}
	for i, name := range []string{"a", "b", "c"} {
		r, ended := serveInProcess(t, context.WithoutCancel(t.Context()), link.Addr(), name)
		replicas[name] = served{r, ended}
		eventually(t, hasPrimary(i+1))
	}
	conn := dialInProcess(t, link.Addr())
	if err := appendEntry(t.Context(), conn, 1, 10*time.Second+slack); err != nil {
		t.Fatal(err)
	}
	link.Stall()
	time.Sleep(1500 * time.Millisecond) // let the primary lease expire
	stop := func(name string, s served) {
		wantFast(t, fmt.Sprintf("Stop of %s (%s)", name, s.r.Status().Role), func() {
			ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
			defer cancel()
			if err := s.r.Stop(ctx); err != nil {
				t.Error(err)
			}
			_ = <-s.ended // Stop has reported any error
		})
		delete(replicas, name)
	}
	for name, s := range replicas {
		if s.r.Status().Role == replica.RolePrimary {
			stop(name, s)
		}
	}
	time.Sleep(700 * time.Millisecond) // let the backups detect the loss of the primary
	for name, s := range replicas {
		stop(name, s)
	}
	wantFast(t, "Close", func() { conn.Close() })
	link.Resume()
	wantFast(t, "goroutine shutdown", func() { awaitNoGoroutines(t) })
}
