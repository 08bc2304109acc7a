package workload

import (
	"context"
	"flag"
	"fmt"
	"io"
	"os/exec"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
)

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
