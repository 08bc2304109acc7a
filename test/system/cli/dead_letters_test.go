package cli

import (
	"context"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
)

var addLater = understudy.NewTimer("add")

// fire fails until Add has been called.
func (c *counter) fire(context.Context, understudy.Path) error {
	if c.Load() == 0 {
		return status.Error(codes.NotFound, "too early")
	}
	c.Add(10)
	return nil
}

// hooks is a service whose only task stays pending.
type hooks struct{}

var notify = understudy.NewTask[*wrapperspb.StringValue, *emptypb.Empty]("notify", time.Hour)

var hooksDesc = testservice.Describe("test.Hooks",
	testservice.Unary("Notify", func(_ *hooks, ctx context.Context, in *emptypb.Empty) (*emptypb.Empty, error) {
		notify.Start(ctx, "alice", wrapperspb.String("order shipped"))
		return in, nil
	}))

func failNotification(context.Context, string, *wrapperspb.StringValue) (*emptypb.Empty, error) {
	return nil, status.Error(codes.Unavailable, "the receiver is down")
}

func TestDeadLetterCommands(t *testing.T) {
	env := newTestEnv(t)
	env.setEnv()
	env.stateful = true
	env.start("a")
	waitForOutput(t, `^no dead letters`, "dead-letters", "list", "test")
	env.invoke("/test.Counter/AddLater", 1)
	waitForOutput(t, `3 timers and 0 one-way calls have failed`, "status", "test")
	wantOutput(t, exitOK, `test +understudy.timer.add +b +NotFound .* attempt 1`, "dead-letters", "list", "test")
	wantOutput(t, exitUsage, `--all`, "dead-letters", "discard", "test")
	wantOutput(t, exitOK, `^no dead letters`, "dead-letters", "discard", "test", "--table", "understudy.outbox")
	wantOutput(t, exitFailed, `no task or timer`, "dead-letters", "list", "test", "--table", "understudy.typo")
	wantOutput(t, exitOK, `"Key": "b"`, "dead-letters", "discard", "test", "--key", "b", "--output", "json")
	env.invoke(counterAdd, 1)
	wantOutput(t, exitOK, `a / \d.*a / \d`, "dead-letters", "retry", "test", "--all")
	waitForOutput(t, `"Pending": 0,\s+"Dead": 0`, "status", "test", "--output", "json")
	env.wantCount(21)
	wantOutput(t, exitNoPrimary, `missing`, "dead-letters", "list", "missing")
}

func TestPendingTaskCommands(t *testing.T) {
	env := newTestEnv(t)
	env.setEnv()
	env.hasTasks = true
	env.start("a")
	waitForOutput(t, `^no pending tasks\n`, "dead-letters", "list", "test", "--pending")
	env.invoke("/test.Hooks/Notify", 1)
	waitForOutput(t, `task notify: 0 running, 0 waiting, 1 being retried\n.*is failing, .*dead-letters list test`,
		"status", "test")

	const row = `test +understudy.timer.notify +alice +Unavailable .* error "the receiver is down", .*order shipped`
	wantOutput(t, exitOK, row, "dead-letters", "list", "test", "--pending", "--table", "notify")
	wantOutput(t, exitOK, `"Error": "the receiver is down"`, "dead-letters", "list", "test", "--pending", "-o", "json")
	wantOutput(t, exitFailed, `no task or timer "notfy"`, "dead-letters", "list", "test", "--table", "notfy")
	waitForOutput(t, row, "dead-letters", "retry", "test", "--pending", "--all")

	wantOutput(t, exitOK, `^no dead letters`, "dead-letters", "discard", "test", "--all")
	wantOutput(t, exitUsage, `--all is refused`, "dead-letters", "discard", "test", "--pending", "--all")
	wantOutput(t, exitUsage, `--table or --key`, "dead-letters", "discard", "test", "--pending")
	wantOutput(t, exitOK, row, "dead-letters", "discard", "test", "--pending", "--key", "alice")
	wantOutput(t, exitOK, `^no pending tasks with a delay`, "dead-letters", "retry", "test", "--pending", "--all")
	wantOutput(t, exitOK, `^\[\]`, "dead-letters", "list", "test", "--pending", "-o", "json")
}
