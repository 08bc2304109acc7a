//go:build unix

package cli

import (
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"path/filepath"
	"regexp"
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
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// bank is a service whose task kills its process for the request "fatal".
type bank struct{}

var payout = understudy.NewTask[*wrapperspb.StringValue, *emptypb.Empty]("payout", time.Hour)

var bankDesc = testservice.Describe("test.Bank",
	testservice.Unary("Pay", func(_ *bank, ctx context.Context, in *wrapperspb.StringValue) (*emptypb.Empty, error) {
		payout.Start(ctx, understudy.Key("alice", understudy.Rand(ctx).Uint64()), in)
		return new(emptypb.Empty), nil
	}))

func pay(ctx context.Context, _ string, request *wrapperspb.StringValue) (*emptypb.Empty, error) {
	switch request.GetValue() {
	case "fatal":
		go func() { panic("a library's goroutine has panicked") }()
		<-ctx.Done()
		return nil, ctx.Err()
	case "refused":
		return nil, io.ErrUnexpectedEOF
	}
	return nil, nil
}

// serveBank is the main function of a replica's process. The directory names the replica.
func serveBank(etcd, dir string) {
	must := func(err error) {
		if err != nil {
			log.Fatal(err)
		}
	}
	listen := func() net.Listener {
		lis, err := net.Listen("tcp", "127.0.0.1:0")
		must(err)
		return lis
	}
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin) // it ends with the test
		os.Exit(0)
	}()

	j, err := disk.Open(dir, disk.Async)
	must(err)
	r, err := replica.New(context.Background(), "etcd://"+etcd+"/bank", replica.Tables(payout.Handle(pay, nil)),
		replica.WithName(filepath.Base(dir)), replica.WithJournal(j), replica.WithMinInSync(2),
		replica.WithDeterministic(),
		replica.WithPeerListener(listen(), insecure.NewCredentials(), insecure.NewCredentials()))
	must(err)
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	r.Registrar(s).RegisterService(&bankDesc, new(bank))
	must(r.Serve(context.Background(), s, listen()))
}

// superviseBank runs three replicas until the test ends, and restarts each that exits. It returns
// the number of panics so far.
func superviseBank(t *testing.T, etcd string) *atomic.Int64 {
	var panics atomic.Int64
	var supervisors sync.WaitGroup
	root := t.TempDir()
	t.Cleanup(supervisors.Wait)
	for _, name := range []string{"a", "b", "c"} {
		supervisors.Go(func() {
			for t.Context().Err() == nil {
				var output strings.Builder
				p, err := process.Start(process.Spec{Name: name, Copy: &output,
					Args: []string{"bank", etcd, filepath.Join(root, name)}})
				if err != nil {
					t.Error(err)
					return
				}

				select {
				case <-t.Context().Done():
					p.KillAndWait()
				case <-p.Done:
					if !strings.Contains(output.String(), "a library's goroutine has panicked") {
						t.Error(p.ExitError())
						return
					}
					panics.Add(1)
				}
			}
		})
	}
	return &panics
}

// crashLoopCommands returns the commands with which the runbook finds and discards a fatal task.
func crashLoopCommands(t *testing.T) (find, discard string) {
	text, err := os.ReadFile("../../../docs/runbooks/crash-loop.md")
	if err != nil {
		t.Fatal(err)
	}
	commands := regexp.MustCompile(`(?m)^ +understudyctl dead-letters .*`).FindAllString(string(text), -1)
	if len(commands) != 2 {
		t.Fatalf("the runbook has the commands %q", commands)
	}
	return commands[0], commands[1]
}

func TestOperatorDiscardsATaskThatKillsItsProcess(t *testing.T) {
	etcd, err := etcdnode.Start(t.Context(), etcdnode.Config{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = etcd.Stop() })
	t.Setenv("UNDERSTUDY_ETCD", etcd.Addr)
	t.Setenv("PATH", filepath.Dir(binary)+":"+os.Getenv("PATH"))
	operator := &incident{testEnv: &testEnv{t: t, etcd: etcd}}

	panics := superviseBank(t, etcd.Addr)
	const allReady = `(?s)(backup +yes +yes.*){2}`
	operator.await("understudyctl status bank", allReady)
	conn, err := grpc.NewClient("replicated://"+etcd.Addr+"/bank",
		append(interceptor.DialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	startPayout := func(request string) {
		t.Helper()
		ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
		defer cancel()
		if err := conn.Invoke(ctx, "/test.Bank/Pay", wrapperspb.String(request), new(emptypb.Empty)); err != nil {
			t.Fatalf("the call for %q has failed: %v", request, err)
		}
	}
	for _, request := range []string{"refused", "fatal", "good", "good"} {
		startPayout(request)
	}

	// As the runbook says, the operator looks for the task whose attempts keep rising.
	find, discard := crashLoopCommands(t)
	operator.await("understudyctl status bank", `task payout is failing.* run understudyctl dead-letters`)
	suspect := regexp.MustCompile(`(?m)^bank +\S+ +("[^"]+") .* attempt ([2-9]), .* request "fatal"$`)
	var key string
	err = process.Poll(t.Context(), time.Minute, func() error {
		out, _ := operator.shell(find) // it fails during a failover
		match := suspect.FindSubmatch(out)
		if match == nil {
			return fmt.Errorf("%s has printed:\n%s", find, out)
		}
		key = string(match[1])
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}

	operator.await(strings.Replace(discard, `"alice / #42"`, key, 1), `request "fatal"|no pending tasks`)
	operator.await("understudyctl status bank", allReady)
	const onlyTheRefused = `^GROUP.*\n.*request "refused"\n$`
	operator.await("understudyctl dead-letters list bank --pending", onlyTheRefused)

	// Without the discard, this command would kill the primary at once.
	before := panics.Load()
	operator.await("understudyctl dead-letters retry bank --pending --all", onlyTheRefused)
	startPayout("good")
	operator.await("understudyctl dead-letters list bank --pending", onlyTheRefused)
	if after := panics.Load(); before < 2 || after != before {
		t.Errorf("%d processes have died before the discard, and %d after it", before, after-before)
	}
}
