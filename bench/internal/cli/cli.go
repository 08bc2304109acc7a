package cli

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"
	"time"
)

// Command is the entry point of a benchmark or of a child process. args excludes its name.
type Command func(args []string, out, errOut io.Writer) error

// ExitCode prints err if necessary, and returns the exit code for it: 2 for invalid arguments.
func ExitCode(err error, errOut io.Writer) int {
	var bad *usageError
	switch {
	case err == nil, errors.Is(err, flag.ErrHelp):
		return 0
	case errors.As(err, &bad): // already printed
		return 2
	}
	fmt.Fprintln(errOut, err)
	return 1
}

// Interruptible returns a context that is canceled on SIGINT or SIGTERM, or after limit.
func Interruptible(limit time.Duration) (context.Context, context.CancelFunc) {
	ctx, restore := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	ctx, cancel := context.WithTimeoutCause(ctx, limit, errors.New("benchmark timed out"))
	return ctx, func() {
		cancel()
		restore()
	}
}

// Pause sleeps for d. It returns an error if ctx is done first.
func Pause(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// ErrorIf returns the formatted error if cond is true, and otherwise nil.
func ErrorIf(cond bool, format string, args ...any) error {
	if !cond {
		return nil
	}
	return fmt.Errorf(format, args...)
}
