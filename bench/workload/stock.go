package workload

import (
	"flag"
	"io"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
)

// Stock compares a service that has etcd's API with etcd, both called by etcd's own client. It
// prints name=value lines.
//
// make bench NAME=stock runs three replicas of the service with the etcd API, under server.Main,
// beside three members of the etcd that go.mod pins. Both have default settings, fsync, no TLS and
// no ballast. etcd's client spreads 64 callers over all three addresses. There are 1,000 keys with
// values of 256 bytes. CPU time covers the three servers, and neither the client nor the group's
// election store. The systems take turns, and a figure is the median of seven rounds. A window in
// which the leader changes is repeated.
//
// It prints these figures:
//
//   - get_cpu_x_etcd: CPU per linearizable get, relative to etcd.
//   - auth_get_cpu_x_etcd: The same with an interceptor that checks a token and adds a context
//     value. etcd checks nothing.
//   - keyed_get_cpu_x_etcd: The same beside 500 writes per second, whose CPU time is included. They
//     go to another table, through a method with a key option. etcd receives puts.
//   - put_cpu_x_etcd: CPU per put, relative to etcd.
//   - event_cpu_x_etcd: CPU per delivered event, including the put, if 64 streams watch one key.
//     Each put waits until all have the previous event.
//   - cpu_us in place of cpu_x_etcd: That CPU time in µs. The prefix etcd_ marks etcd's.
//   - put_pause_ms, etcd_put_pause_ms: The time from kill -9 of the leader until a later put
//     succeeds. A put starts every 5 ms.
func Stock(args []string, out, errOut io.Writer) error {
	c := &etcdComparison{out: out, progress: errOut}
	err := cli.Parse("stock", args, errOut, func(f *flag.FlagSet) {
		f.IntVar(&c.rounds, "rounds", 7, "number of measurement windows per system")
		f.DurationVar(&c.window, "window", 600*time.Millisecond, "duration of one measurement window")
		f.IntVar(&c.kills, "kills", 7, "number of failovers per system; 0 skips them")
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
