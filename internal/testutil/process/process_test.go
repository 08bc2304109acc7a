package process

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"
)

// The test binary is also the child: "talk" serves commands, and "plain" only prints.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 {
		switch os.Args[1] {
		case "talk":
			os.Exit(runChild(os.Args[2:]))
		case "plain":
			fmt.Println("ready")
			fmt.Println("more")
			_, _ = io.Copy(io.Discard, os.Stdin)
			return
		}
	}
	goleak.VerifyTestMain(m,
		goleak.IgnoreTopFunction("github.com/understudy-rpc/understudy/internal/testutil/process.startAll"))
}

type command struct {
	Do string `json:"do"`
}

func (c command) String() string { return c.Do }

type event struct {
	Text string `json:"text,omitempty"`
}

// runChild sends its arguments as a notification and then serves commands.
func runChild(args []string) int {
	link := NewLink[command, event](os.Stdout)
	fmt.Fprintln(os.Stderr, "child started")
	link.Notify(event{strings.Join(args, " ")})
	err := link.Serve(context.Background(), os.Stdin, func(ctx context.Context, c command) (event, error) {
		switch c.Do {
		case "echo":
			return event{strings.Join(args, " ")}, nil
		case "nothing":
			return event{}, nil
		case "fail":
			fmt.Fprintln(os.Stderr, "the child fails")
			os.Exit(3)
		case "garbage":
			fmt.Println("no event")
		case "hang":
			<-ctx.Done()
		}
		return event{}, Unknown(c)
	})
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	return 0
}

// startTestChild starts runChild in a new process and returns a channel of its notifications.
func startTestChild(t *testing.T, args ...string) (p *Child[command, event], received <-chan event) {
	t.Helper()
	events := make(chan event, 100)
	p, err := StartChild[command](Spec{Name: "child", Args: append([]string{"talk"}, args...)},
		func(e event) { events <- e })
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(p.KillAndWait)
	return p, events
}

func TestChildRepliesToCommands(t *testing.T) {
	t.Parallel()
	p, received := startTestChild(t, "well", "brought", "up")
	<-p.Started
	if e := <-received; e.Text != "well brought up" {
		t.Errorf("notification = %+v, want the child's arguments", e)
	}
	var calls sync.WaitGroup
	for range 10 {
		calls.Go(func() {
			if e, err := p.Call(t.Context(), command{"echo"}); err != nil || e.Text != "well brought up" {
				t.Errorf("Call(echo) = %+v, %v; want the child's arguments", e, err)
			}
		})
	}
	calls.Wait()
	if e, err := p.Call(t.Context(), command{"nothing"}); err != nil || e.Text != "" {
		t.Errorf("Call(nothing) = %+v, %v; want an empty reply", e, err)
	}
	if _, err := p.Call(t.Context(), command{"dance"}); err == nil ||
		err.Error() != `child: dance: unknown command "dance"` {
		t.Errorf("Call(dance) = %v, want an unknown command error", err)
	}
	if _, err := p.Call(t.Context(), command{"garbage"}); err == nil || !strings.Contains(p.Log(), "no event") {
		t.Errorf("Call = %v, log %q; want an error and the malformed line in the log", err, p.Log())
	}
	canceled, cancel := context.WithCancelCause(t.Context())
	cancel(io.ErrNoProgress)
	if _, err := p.Call(canceled, command{"hang"}); !errors.Is(err, io.ErrNoProgress) {
		t.Errorf("canceled Call = %v, want the context's cause", err)
	}
}

// The child exits even while it is handling a command.
func TestChildExitsWhenStdinCloses(t *testing.T) {
	t.Parallel()
	p, received := startTestChild(t)
	<-received
	if err := p.send(1, command{"hang"}); err != nil {
		t.Fatal(err)
	}
	p.Shutdown(time.Minute)
	if p.Err != nil {
		t.Errorf("child exited with %v, want success", p.Err)
	}
	if _, err := p.Call(t.Context(), command{"echo"}); err == nil {
		t.Error("Call succeeded after the child exited")
	}
}

func TestChildExitFailsPendingCalls(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(*Child[command, event]) error{
		"killed": func(p *Child[command, event]) error { p.Kill(); return nil },
		"failed": func(p *Child[command, event]) error { return p.send(0, command{"fail"}) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p, received := startTestChild(t)
			<-received
			var calls sync.WaitGroup
			calls.Go(func() {
				if _, err := p.Call(t.Context(), command{"hang"}); err == nil {
					t.Error("pending Call succeeded, want an error")
				}
			})
			if err := end(p); err != nil {
				t.Fatal(err)
			}
			calls.Wait()
			<-p.Done
			if !p.Exited() || p.Err == nil || !strings.Contains(p.ExitError().Error(), "child started") {
				t.Errorf("ExitError = %v, want a failure that includes the log", p.ExitError())
			}
		})
	}
}

func TestFirstLine(t *testing.T) {
	t.Parallel()
	p, err := Start(Spec{Name: "plain", Args: []string{"plain"}})
	if err != nil {
		t.Fatal(err)
	}
	<-p.Started
	if got := p.FirstLine(); got != "ready" {
		t.Errorf("FirstLine = %q, want ready", got)
	}
	p.Shutdown(time.Minute)
	if p.Err != nil {
		t.Errorf("child exited with %v, want success", p.Err)
	}
}

// The log file collects the stderr and malformed output of successive processes.
func TestProcessLogsToAFile(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "log")
	for range 2 {
		log, err := os.OpenFile(path, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
		if err != nil {
			t.Fatal(err)
		}
		p, err := StartChild[command](Spec{Name: "child", Args: []string{"talk"}, Stderr: log}, func(event) {})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := p.Call(t.Context(), command{"garbage"}); err == nil {
			t.Error("Call succeeded, want an error")
		}
		p.Shutdown(time.Minute)
		if p.Log() != "" {
			t.Errorf("Log = %q, want it empty when Stderr is set", p.Log())
		}
	}
	log, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for _, line := range []string{"child started\n", "child wrote a malformed event: \"no event\\n\"\n"} {
		if strings.Count(string(log), line) != 2 {
			t.Errorf("want %q twice in the log:\n%s", line, log)
		}
	}
}

func TestTailKeepsLastBytes(t *testing.T) {
	t.Parallel()
	var l tail
	for i := range 10000 {
		fmt.Fprintln(&l, i)
	}
	if got := l.String(); len(got) != tailLength-1 || !strings.HasSuffix(got, "\n9998\n9999") {
		t.Errorf("tail has %d bytes ending in %q, want the last 4 KiB", len(got), got[max(0, len(got)-20):])
	}
}
