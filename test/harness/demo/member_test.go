package demo

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// The tests re-execute the test binary to start their child processes.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 {
		switch os.Args[1] {
		case "child":
			os.Exit(runChild())
		case "replica":
			os.Exit(runReplica(os.Args[2:]))
		case "client":
			os.Exit(runClient(os.Args[2:]))
		}
	}
	goleak.VerifyTestMain(m,
		goleak.IgnoreTopFunction("github.com/understudy-rpc/understudy/internal/testutil/process.startAll"))
}

// runChild sends one unsolicited event, answers doStatus, and exits on the command "fail".
func runChild() int {
	parent := process.NewLink[command, event](os.Stdout)
	parent.Notify(event{Failover: &failover{}})
	err := parent.Serve(context.Background(), os.Stdin, func(_ context.Context, c command) (event, error) {
		switch c.Do {
		case doStatus:
			return event{Status: &Status{}}, nil
		case "fail":
			fmt.Fprintln(os.Stderr, "the child fails")
			os.Exit(3)
		}
		return event{}, process.Unknown(c)
	})
	if err != nil {
		return 1
	}
	return 0
}

func TestMemberRestartsProcess(t *testing.T) {
	t.Parallel()
	started := make(chan event, 10)
	logged := make(chan string, 10)
	m := &member{name: "m", args: []string{"child"}, restartDelay: time.Millisecond,
		onEvent: func(e event) { started <- e },
		logf:    func(format string, args ...any) { logged <- fmt.Sprintf(format, args...) }}
	if _, ok := m.kill(); ok {
		t.Error("kill succeeded before the process started")
	}
	ctx, cancel := context.WithCancel(t.Context())
	var supervising sync.WaitGroup
	supervising.Go(func() { m.supervise(ctx) })
	<-started
	first := m.process()
	if at, ok := m.kill(); !ok || at.IsZero() {
		t.Error("kill failed on a running process")
	}
	if got := <-logged; got != "m restarted" { // a deliberate kill logs no exit error
		t.Errorf("logged %q, want the restart", got)
	}
	<-started
	second := m.process()
	if second == nil || second == first {
		t.Fatal("no new process after the kill")
	}
	if _, err := second.Call(t.Context(), command{Do: "fail"}); !errors.Is(err, process.ErrExited) {
		t.Error(err)
	}
	if got := <-logged; !strings.HasPrefix(got, "m exited unexpectedly: exit status 3\n") ||
		!strings.Contains(got, "the child fails") {
		t.Errorf("logged %q, want the exit status and stderr", got)
	}
	if got := <-logged; got != "m restarted" {
		t.Errorf("logged %q, want the restart", got)
	}
	<-started
	e, err := m.call(t.Context(), command{Do: doStatus})
	if err != nil || e.Status == nil {
		t.Errorf("status command = %+v, %v; want a status", e, err)
	}
	cancel()
	supervising.Wait()
	if _, err := m.call(t.Context(), command{Do: doStatus}); !errors.Is(err, process.ErrExited) {
		t.Errorf("call after shutdown: got %v, want ErrExited", err)
	}
}
