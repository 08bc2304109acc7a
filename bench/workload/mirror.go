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
//
// make bench NAME=mirror runs three replicas of the exchange, SeaweedFS, PostgreSQL and a mirror.
// It measures the lag under eight traders that pause between orders, and the CPU time under 32
// callers that do not. It then adds a million rows, deploys another version to obtain a base with
// them, and fills an empty database.
//
// The mirror of BASE, by default HEAD, follows the same archive into a second server. With fewer
// -rows or a shorter -window, fixed costs distort the ratios. The earlier mirror's figures end with
// _before. The two run together under load, and one at a time for the filling.
//
// It prints these figures:
//
//   - sum_cpu_x_before: The database's CPU time for a sum over the filled table, relative to that
//     revision.
//   - history_bytes_x_before: The size of the history of both loads, with its indexes, relative to
//     that revision.
//   - lag_p99_x_interval: The time from ordering an entry until the database commits its changes,
//     in intervals of 1 s.
//   - cpu_x_backup: The mirror's CPU time, relative to the mean of the two backups. It excludes the
//     database.
//   - filling_memory_x_replica: The mirror's peak resident set size, relative to the lowest of the
//     restarted replicas.
//   - filling_seconds: The time from the start of the mirror until it has caught up.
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
