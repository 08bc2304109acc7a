package workload

import (
	"context"
	"errors"
	"flag"
	"io"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
)

// quorumLoads compare a healthy group that has quorum commit with one that does not.
var quorumLoads = []cpuLoad{
	{name: "quorum_30_per_s", title: "30 calls/s", load: fleet.Load{Rate: loneRate}},
	{name: "quorum_800_per_s", title: "800 calls/s", load: fleet.Load{Rate: 800}},
}

// Stragglers prints what quorum commit gains with a slow replica, in fake time, and then what it
// costs real processes.
//
// It runs Understudy and hashicorp/raft from ../stragglers. BENCHFLAGS='-rounds 0' skips the real
// processes.
//
// One backup is distant, stalls or hangs, for 5 s at 50 and at 400 operations/s. The primary is
// distant or stalls, for a minute at 100 operations/s. Its stock client enters at a healthy backup.
// A slow disk is measured at each of the two, for 30 s at 50 operations/s. The ratios are those of
// a group with quorum commit, and each is the worst over the network faults, the rates and both
// kinds of client.
//
// A trial of 5 s at 50 operations/s has only about 100 reads and 100 writes, so its p99 is one of
// the two slowest.
//
// It prints these figures:
//
//   - backup_FAULT_p99_ms, primary_FAULT_p99_ms: The p99 of a library client's write; also with the
//     prefixes quorum_ and raft_.
//   - straggler_write_p99_x_raft: The p99 of a write with a slow backup.
//   - straggler_read_p99_x_raft: The same for a read.
//   - straggler_nested_p99_x_raft: A write that calls a second group. Raft commits before and after
//     that call.
//   - straggler_subscriber_p99_x_raft: The time from the start of a write until a subscriber has
//     its event.
//   - slow_primary_write_p99_x_raft: The p99 of a write with a slow primary, from 40 s after the
//     fault begins.
//   - slow_primary_handover_s: The longest time from the start of that fault until another replica
//     is the primary, or never.
//   - cpu_x_baseline_quorum_30_per_s, cpu_x_baseline_quorum_800_per_s: CPU per call of main-quorum,
//     relative to main-journal.
func Stragglers(args []string, out, errOut io.Writer) error {
	d := &defaultsRun{out: out, progress: errOut}
	err := cli.Parse("stragglers", args, errOut, func(f *flag.FlagSet) {
		f.IntVar(&d.rounds, "rounds", 12, "number of windows per real system and load; 0 measures only in fake time")
		f.DurationVar(&d.window, "window", 500*time.Millisecond, windowUsage)
	}, func() error {
		return cli.ErrorIf(d.rounds < 0 || d.window <= 0, "-rounds must not be negative, and -window must be positive")
	})
	if err != nil {
		return err
	}

	ctx, cancel := cli.Interruptible(time.Hour)
	defer cancel()
	if err := runProgram(ctx, out, errOut, "go", "run", "./stragglers"); err != nil || d.rounds == 0 {
		return err
	}

	return observe(time.Hour, out, func(ctx context.Context, etcd string) (err error) {
		d.etcd = etcd
		for _, l := range quorumLoads {
			err = errors.Join(err, d.measureCPU(ctx, l, "main-quorum", "main-journal"))
		}
		return err
	})
}
