package workload

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
)

// Mirror prints name=value lines that compare two revisions of a mirror of the exchange: its CPU
// time and lag, the size of its history, and the cost of its first filling and of a sum. The
// program of the suite mirror does the work, because it already runs the exchange, the bucket and
// the database.
func Mirror(args []string, out, errOut io.Writer) error {
	var base string
	var callers, rows int
	var window time.Duration
	err := cli.Parse("mirror", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&base, "base", cmp.Or(os.Getenv("BASE"), "HEAD"), baseUsage)
		f.IntVar(&callers, "callers", 32, "number of concurrent callers while the CPU time is measured")
		f.IntVar(&rows, "rows", 1_000_000, "number of rows of the first filling; 0 omits it")
		f.DurationVar(&window, "window", 20*time.Second, "duration of the load for the lag, and of that for the CPU")
	}, func() error {
		return errors.Join(
			cli.ErrorIf(callers < 1, "-callers must be positive"),
			cli.ErrorIf(rows < 0, "-rows must not be negative"),
			cli.ErrorIf(window < time.Second, "-window must span an upload, so at least 1s"))
	})
	if err != nil {
		return err
	}

	ctx, cancel := cli.Interruptible(30 * time.Minute)
	defer cancel()
	dir, err := os.MkdirTemp("", "bench-mirror-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)

	programs, err := buildPackage(ctx, dir, base, "../test/system/examples/exchange")
	if err != nil {
		return err
	}

	bin := filepath.Join(dir, "bin")
	for _, line := range [][]string{
		{"go", "-C", "../cmd/understudyctl", "build", "-o", bin + "/", "."},
		{programs[atTree], "mirror-bench", dir, "-before", programs[atBase],
			fmt.Sprint("-callers=", callers), fmt.Sprint("-rows=", rows), fmt.Sprint("-window=", window)},
	} {
		cmd := exec.CommandContext(ctx, line[0], line[1:]...)
		cmd.Env = append(os.Environ(), "PATH="+bin+":"+os.Getenv("PATH"))
		cmd.Stdout = out
		cmd.Stderr = errOut
		if err := cmd.Run(); err != nil {
			return fmt.Errorf("%s: %w", cmd, err)
		}
	}
	return nil
}
