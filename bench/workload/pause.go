package workload

import (
	"context"
	"errors"
	"flag"
	"io"
	"os"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/system"
)

const pauseTrialTimeout = 3 * time.Minute

// pauseBench is one run of the pause benchmark. [Pause] defines its figures.
type pauseBench struct {
	runs, slowRuns int
	mib, sessions  int

	dir           string // holds the programs of the part clients
	etcd          string
	out, progress io.Writer
}

// A pauseSeries repeats one trial, each time with a new group.
type pauseSeries struct {
	trial          pauseTrial
	runs           int
	failureTimeout time.Duration // 0 means the default
}

func (b *pauseBench) parts() []benchPart {
	part := func(name string, series ...pauseSeries) benchPart {
		return benchPart{name, func(ctx context.Context) (err error) {
			for _, s := range series {
				err = errors.Join(err, b.measure(ctx, s))
			}
			return err
		}}
	}

	rows := func(name string, hugePages bool, disturb disturbance) pauseSeries {
		return pauseSeries{withRows(name, b.mib, hugePages, writeTrial(name, fewSessions, disturb)), b.slowRuns, 0}
	}

	return []benchPart{
		{"fake", func(ctx context.Context) error { return runProgram(ctx, b.out, b.progress, "go", "run", "./pause") }},
		part("kill",
			pauseSeries{writeTrial("kill", fewSessions, killPrimary), b.runs, 0},
			pauseSeries{writeTrial("tight_kill", fewSessions, killPrimary), b.runs, system.TightElection}),
		part("hang",
			pauseSeries{writeTrial("hang", fewSessions, suspendPrimary), b.runs, 0},
			pauseSeries{writeTrial("tight_hang", fewSessions, suspendPrimary), b.runs, system.TightElection}),
		{"raft", b.measureRaft},
		part("handover", pauseSeries{writeTrial("handover", fewSessions, handOver), b.runs, 0}),
		part("rows",
			rows("rows", false, killPrimary), rows("rows_both", false, killBoth), rows("huge_rows", true, killBoth)),
		part("crash",
			rows("rows_panic", false, panicPrimary),
			pauseSeries{withRows("rows_stock", b.mib, false, stockTrial("rows_stock")), b.slowRuns, 0}),
		part("sessions", pauseSeries{writeTrial("sessions", b.sessions, killPrimary), b.slowRuns, 0}),
		part("frozen", pauseSeries{frozenClientTrial, b.slowRuns, 0}),
		part("reads", pauseSeries{readsTrial, 1, 0}),
		{"clients", b.measureClients},
	}
}

// Pause prints how long calls wait for a failover of the production setup, beside hashicorp/raft,
// as name=value lines.
//
// The group has three replicas with synced journals, a keyed table and a read-only method.
// BENCHFLAGS='-only fake,kill' selects parts.
//
// The part fake runs ../pause in fake time, without TLS. Each figure is the latency of one write
// that begins with the failure, at the worst of five instants between two heartbeats:
//
//   - silent_client_pause_ms: The primary is killed while another client is frozen, idle or
//     reading. The writer is a library or a stock client.
//   - lost_machine_pause_ms: The primary and a reading client fall silent together, with the same
//     writers.
//   - journal_pause_ms: The primary is killed. The writer is a library client.
//
// The other parts run server.Main with mutual TLS, and form a new group for each trial. 16 callers
// share four library clients, and wait 2 ms after each call. A pause is their slowest call, and a
// figure is the median over the trials. A trial fails if a call fails, or if a write is lost or
// repeated. The prefix tight_ marks a failure timeout or an election timeout of 100 ms.
//
//   - kill (kill_pause_ms, tight_kill_pause_ms): SIGKILL of the primary.
//   - hang (hang_pause_ms, tight_hang_pause_ms): SIGSTOP of the primary.
//   - raft (those four, with the prefix raft_): The same faults and load with hashicorp-tls-disk.
//     Its client tries the next server after 500 ms, or 100 ms if tight, and may repeat a write.
//   - handover (handover_pause_ms): A handover.
//   - rows (rows_pause_ms, rows_both_pause_ms, huge_rows_pause_ms): With 1 GiB of rows of 1 KiB, a
//     kill of the primary; of its memory holder too; and of both in huge pages.
//   - crash (rows_panic_pause_ms, rows_stock_pause_ms): With those rows, a panic of the primary,
//     outside a handler; and a kill, with stock clients that enter at the primary and retry every
//     5 ms.
//   - sessions (sessions_pause_ms): A kill with 1,000 clients that the callers use in turn.
//   - frozen (frozen_client_pause_ms): A kill just after SIGSTOP of a second client, which was
//     reading.
//   - reads (healthy_read_, hung_backup_read_ and below_floor_read_, each with p50_ms, p99_ms and
//     slowest_ms): Reads for 1.5 s in a healthy group, from SIGSTOP of one backup, and from 1.5 s
//     after that of the other.
//   - clients: The clients for Node and Python, under the load that pause_clients.go describes.
//
// For huge_rows_, the primary moves its memory to huge pages with MADV_COLLAPSE, which needs Linux
// 6.1 and changes no setting. The suffixes resident_mib and in_huge_pages_mib show the effect. If
// the kernel's transparent huge pages are set to always, all trials have them.
//
// All processes share the machine's cores, which lengthens the pause with many sessions. Memory
// holders exit as orphans, so their CPU time counts as that of other processes.
func Pause(args []string, out, errOut io.Writer) error {
	b := &pauseBench{out: out, progress: errOut}
	parts, err := parseParts("pause", args, errOut, b.parts, func(f *flag.FlagSet) {
		f.IntVar(&b.runs, "runs", 16, "number of trials per figure in the parts kill, hang, raft and handover")
		f.IntVar(&b.slowRuns, "slow-runs", stats.MinSamples, "the same in the other parts with real faults")
		f.IntVar(&b.mib, "mib", 1024, "size of the rows in the parts rows and crash, in MiB")
		f.IntVar(&b.sessions, "sessions", manySessions, "number of sessions in the part sessions")
	}, func() error {
		return cli.ErrorIf(min(b.runs, b.slowRuns, b.mib, b.sessions) < 1, "every number must be positive")
	})
	if err != nil {
		return err
	}

	b.dir, err = os.MkdirTemp("", "bench-pause-programs-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(b.dir)

	return observe(2*time.Hour, out, func(ctx context.Context, etcd string) error {
		b.etcd = etcd
		return runParts(ctx, parts)
	})
}

// measure runs a series, and prints the median of each figure.
func (b *pauseBench) measure(ctx context.Context, s pauseSeries) error {
	samples := figureSamples{}
	for run := range s.runs {
		values, err := b.runTrial(ctx, s.trial, s.failureTimeout)
		if err != nil {
			return err
		}
		samples.add(b.progress, run, values)
	}

	samples.printMedians(b.out)
	return nil
}

// runTrial runs a trial with a new group.
func (b *pauseBench) runTrial(
	ctx context.Context, trial pauseTrial, failureTimeout time.Duration,
) (map[string]float64, error) {
	ctx, cancel := context.WithTimeout(ctx, pauseTrialTimeout)
	defer cancel()

	g, err := startPauseFleet(ctx, b.etcd, failureTimeout)
	defer g.Stop()
	if err != nil {
		return nil, err
	}
	return trial(ctx, g)
}

// measureRaft prints the figures of the parts kill and hang for hashicorp/raft.
func (b *pauseBench) measureRaft(ctx context.Context) (err error) {
	for _, s := range []struct {
		name  string
		fault fleet.Fault
		tight bool
	}{
		{"raft_kill", killed, false},
		{"raft_tight_kill", killed, true},
		{"raft_hang", stopped, false},
		{"raft_tight_hang", stopped, true},
	} {
		c := &failoverCase{Fault: s.fault, system: productionRaft, tight: s.tight, runs: b.runs}
		if runErr := c.runOn(ctx, b.etcd, b.progress); runErr != nil {
			return errors.Join(err, runErr)
		}

		pauses, trialErr := c.pauses()
		if trialErr != nil {
			err = errors.Join(err, trialErr)
			continue
		}
		printMedian(b.out, s.name+"_pause_ms", pauses)
	}
	return err
}
