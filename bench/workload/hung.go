package workload

import (
	"flag"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
)

// Hung is the measurement of the drill hung. It suspends the leaders of Understudy and of
// hashicorp/raft, both with a timeout of 100 ms, and prints the median of the slowest call per
// failover as name=milliseconds lines.
func Hung(args []string, out, errOut io.Writer) error {
	var etcd string
	var runs int
	err := cli.Parse("hung", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&etcd, "etcd", "", "comma-separated `endpoints` of a running etcd")
		f.IntVar(&runs, "runs", 11, "trials per system")
	}, func() error {
		return cli.ErrorIf(etcd == "" || runs < 1, "-etcd is required, and -runs must be positive")
	})
	if err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(10 * time.Minute)
	defer cancel()
	for _, system := range []string{"reflected", "hashicorp"} {
		c := &failoverCase{Fault: stopped, system: system, tight: true, runs: runs}
		if err := c.runOn(ctx, etcd, errOut); err != nil {
			return err
		}
		if len(c.trials) <= runs/2 {
			return fmt.Errorf("%s completed only %d of %d trials", system, len(c.trials), runs)
		}

		slowest := collectFigure(c.trials, func(t fleet.Trial) float64 { return inMilliseconds(t.Gap.Slowest) })
		slices.Sort(slowest)
		fmt.Fprintf(out, "%s=%.1f\n", system, slowest[(len(slowest)-1)/2])
	}
	return nil
}
