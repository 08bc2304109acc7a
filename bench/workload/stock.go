package workload

import (
	"flag"
	"io"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
)

// Stock compares a service that has etcd's API with etcd, both called by etcd's own client. It
// prints name=value lines.
func Stock(args []string, out, errOut io.Writer) error {
	c := &etcdComparison{out: out, progress: errOut}
	err := cli.Parse("stock", args, errOut, func(f *flag.FlagSet) {
		f.IntVar(&c.rounds, "rounds", 7, "number of measurement windows per system")
		f.DurationVar(&c.window, "window", 600*time.Millisecond, "duration of one measurement window")
		f.IntVar(&c.kills, "kills", 7, "number of failovers per system; 0 skips them")
		f.StringVar(&c.baseProgram, "base-program", "",
			"another `binary` of test/compat/etcdapi/cmd/variants, with which to compare the gets")
	}, func() error {
		return cli.ErrorIf(c.rounds < 1 || c.window <= 0 || c.kills < 0,
			"-rounds and -window must be positive, and -kills must not be negative")
	})
	if err != nil {
		return err
	}

	ctx, cancel := cli.Interruptible(time.Hour)
	defer cancel()
	return c.run(ctx)
}
