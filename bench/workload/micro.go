package workload

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
)

// MicroAndCalls runs each Go benchmark of the root module for $BENCHTIME, and then [Calls].
func MicroAndCalls(args []string, out, errOut io.Writer) error {
	if _, err := parseCalls(args, errOut); err != nil { // before the first minute is spent
		return err
	}
	ctx, cancel := cli.Interruptible(time.Hour)
	defer cancel()
	err := runProgram(ctx, out, errOut,
		"go", "-C", "..", "test", "-run", "^$", "-bench", ".", "-benchtime", benchTime(), "./...")
	if err != nil {
		return err
	}
	return Calls(args, out, errOut)
}

// CompareMicro compares the Go benchmarks of the root module with those of another commit.
// compare.sh describes the environment variables that configure it.
func CompareMicro(args []string, out, errOut io.Writer) error {
	if err := parseNoFlags("compare", args, errOut); err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(3 * time.Hour)
	defer cancel()
	return runProgram(ctx, out, errOut, "./compare.sh", "go", "tool", "-modfile=tools/go.mod", "benchstat")
}

func benchTime() string { return cmp.Or(os.Getenv("BENCHTIME"), "200ms") }

// parseNoFlags returns an error unless args is empty.
func parseNoFlags(name string, args []string, errOut io.Writer) error {
	return cli.Parse(name, args, errOut, func(*flag.FlagSet) {}, func() error { return nil })
}

// runProgram runs a program in the current directory, and copies its output.
func runProgram(ctx context.Context, out, errOut io.Writer, name string, args ...string) error {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Stdout = out
	cmd.Stderr = errOut
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("%v: %w", cmd, err)
	}
	return nil
}
