package workload

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/measure"
)

const (
	saturatingCallers = 256
	stallTimeout      = 2 * time.Minute // for filling the flow-control windows of all subscribers
)

// broadcast is one run of the broadcast benchmark.
type broadcast struct {
	subscribers, rounds int
	window              time.Duration
	out, progress       io.Writer
	etcd                string
	profile             string // output directory; empty disables profiling
}

func (b *broadcast) parts() []benchPart {
	return []benchPart{
		{"many", b.measureMany}, {"few", b.measureFew}, {"stalled", b.measureStalled},
		{"saturated", b.measureSaturated},
	}
}

// Broadcast prints the cost of subscribers as name=value lines.
//
// make bench NAME=broadcast publishes events of 100 bytes to a Topic, whose subscribers use
// Topic.Follow, in a group of three with no options. The plain gRPC server keeps the decoded events
// in a ring, and wakes its subscribers through a channel. One client process runs the publishers
// and the subscribers, on separate connections. It fails if a subscriber misses or repeats an
// event. Two systems take turns, and each figure is the median of nine rounds.
//
// Each figure has this workload:
//
//   - cpu_x_plain_1000: CPU per delivery, relative to plain gRPC, for 1,000 subscribers on 100
//     connections. The publisher waits until all have its event.
//   - backup_cpu_share_1000: The two backups' part of that CPU time.
//   - active_write_p99_ms, plain_active_write_p99_ms: One caller writes to another topic beside
//     that load, which keeps the processors busy.
//   - cpu_x_plain_100: CPU per delivery for 100 subscribers with a connection each.
//   - write_p99_x_no_subscribers: One caller publishes to 1,000 subscribers whose flow-control
//     windows are full, relative to a group without subscribers.
//   - saturated_events_per_second: One subscriber receives the events of 256 callers, at 1 ms per
//     hop. A window ends when it has all of them.
//   - saturated_lag_p50_ms, saturated_lag_p99_ms: The time from the start of such a call until the
//     subscriber has its event.
//   - saturated_write_p99_ms: The time until the caller has its reply, for comparison.
//
// BENCHFLAGS='-only stalled' selects among the parts many, few, stalled and saturated.
func Broadcast(args []string, out, errOut io.Writer) error {
	b := &broadcast{out: out, progress: errOut}
	parts, err := parseParts("broadcast", args, errOut, b.parts, func(f *flag.FlagSet) {
		f.IntVar(&b.subscribers, "subscribers", 1000, "number of subscribers; a tenth of it is that of the connections")
		f.IntVar(&b.rounds, "rounds", 9, "number of measurement windows per system")
		f.DurationVar(&b.window, "window", time.Second, "duration of one measurement window")
		f.StringVar(&b.profile, "profile", "", "write CPU profiles of the part many to this `directory`")
	}, func() error {
		return cli.ErrorIf(b.subscribers < 10 || b.rounds < 1 || b.window <= 0, "a flag is out of range")
	})
	if err != nil {
		return err
	}

	ctx, cancel := cli.Interruptible(20 * time.Minute)
	defer cancel()
	return withEtcd(ctx, func(etcd string) error {
		b.etcd = etcd
		return runParts(ctx, parts)
	})
}

// measureMany measures ten subscribers per connection: their CPU time, and a writer beside them.
func (b *broadcast) measureMany(ctx context.Context) error {
	load := control.FeedLoad{Subscribers: b.subscribers, Connections: b.subscribers / 10, Paced: true}
	fleets, err := b.start(ctx, 0, []string{"feed", "feed-plain"}, load, load)
	defer fleet.StopAll(fleets)
	if err != nil {
		return err
	}
	windows, err := b.alternate(ctx, fleets, 0, load)
	if err != nil {
		return err
	}
	b.printCPU(load, windows)
	b.print(fmt.Sprint("backup_cpu_share_", load.Subscribers), "%.3f", collectFigure(windows[0], backupShare))
	if b.profile != "" {
		if err := fleets[0].Profile(ctx, b.profile, 0, b.window/5, 5*b.window); err != nil {
			return err
		}
	}

	if windows, err = b.alternate(ctx, fleets, 1, load); err != nil {
		return err
	}
	b.print("active_write_p99_ms", "%.2f", collectFigure(windows[0], writeP99))
	b.print("plain_active_write_p99_ms", "%.2f", collectFigure(windows[1], writeP99))
	return nil
}

// measureFew measures subscribers that have a connection each.
func (b *broadcast) measureFew(ctx context.Context) error {
	load := control.FeedLoad{Subscribers: b.subscribers / 10, Connections: b.subscribers / 10, Paced: true}
	fleets, err := b.start(ctx, 0, []string{"feed", "feed-plain"}, load, load)
	defer fleet.StopAll(fleets)
	if err != nil {
		return err
	}
	windows, err := b.alternate(ctx, fleets, 0, load)
	if err != nil {
		return err
	}
	b.printCPU(load, windows)
	return nil
}

// measureStalled compares a publisher whose subscribers do not read with one that has none.
func (b *broadcast) measureStalled(ctx context.Context) error {
	load := control.FeedLoad{Subscribers: b.subscribers, Connections: b.subscribers / 10, Stalled: true}
	fleets, err := b.start(ctx, 0, []string{"feed", "feed"}, load, control.FeedLoad{})
	defer fleet.StopAll(fleets)
	if err != nil {
		return err
	}
	if err := stall(ctx, fleets); err != nil {
		return err
	}
	windows, err := b.alternate(ctx, fleets, 1, load)
	if err != nil {
		return err
	}
	fmt.Fprintf(b.progress, "p99: %.2f ms, without subscribers %.2f ms\n",
		stats.Median(collectFigure(windows[0], writeP99)), stats.Median(collectFigure(windows[1], writeP99)))
	b.print("write_p99_x_no_subscribers", "%.2f", ratioPerRound(windows, writeP99))
	return nil
}

// stall publishes until the first fleet's subscribers no longer read events, because their
// flow-control windows are full. The other fleets publish for as long, so that they are as warm.
func stall(ctx context.Context, fleets []*fleet.Fleet) error {
	ctx, cancel := context.WithTimeoutCause(ctx, stallTimeout, errors.New("the subscribers did not stall"))
	defer cancel()
	for sends := uint64(0); ; {
		var v fleet.View
		for _, f := range slices.Backward(fleets) {
			var err error
			if _, v, err = f.Burst(ctx, 16, 250*time.Millisecond); err != nil {
				return err
			}
		}
		if v.Primary().Subscribers.Sends == sends {
			return nil
		}
		sends = v.Primary().Subscribers.Sends
		if _, err := fleets[0].AwaitIdle(ctx); err != nil {
			return err
		}
	}
}

// measureSaturated measures one subscriber of a topic that takes all of the group's capacity.
func (b *broadcast) measureSaturated(ctx context.Context) error {
	load := control.FeedLoad{Subscribers: 1, Connections: 1}
	fleets, err := b.start(ctx, time.Millisecond, []string{"feed"}, load)
	defer fleet.StopAll(fleets)
	if err != nil {
		return err
	}
	windows, err := b.alternate(ctx, fleets, saturatingCallers, load)
	if err != nil {
		return err
	}
	b.print("saturated_events_per_second", "%.0f", collectFigure(windows[0], func(w fleet.Window) float64 {
		return float64(w.Deliveries) / w.Elapsed.Seconds()
	}))
	b.print("saturated_lag_p50_ms", "%.1f", collectFigure(windows[0], func(w fleet.Window) float64 {
		return w.LagP50.Seconds() * 1000
	}))
	b.print("saturated_lag_p99_ms", "%.1f", collectFigure(windows[0], func(w fleet.Window) float64 {
		return w.LagP99.Seconds() * 1000
	}))
	b.print("saturated_write_p99_ms", "%.1f", collectFigure(windows[0], writeP99))
	return nil
}

// start starts the named systems, each with the subscribers of its load. The caller must stop them
// even after an error.
func (b *broadcast) start(
	ctx context.Context, delay time.Duration, names []string, loads ...control.FeedLoad,
) ([]*fleet.Fleet, error) {
	fleets, err := fleet.StartAll(ctx, names, fleet.Config{Replicas: 3, Request: 100, Delay: delay}, b.etcd)
	if err != nil {
		return fleets, err
	}
	ctx, cancel := context.WithTimeoutCause(ctx, 2*fleet.StartTimeout, errors.New("timed out subscribing"))
	defer cancel()
	for i, f := range fleets {
		command := control.Command{Do: control.DoSubscribe, Feed: loads[i]}
		if _, err := f.Client.Request(ctx, command, 2*fleet.StartTimeout); err != nil {
			return fleets, err
		}
		if _, err := f.Await(ctx, func(v fleet.View) error { return checkSubscribed(v, loads[i]) }); err != nil {
			return fleets, err
		}
	}
	return fleets, nil
}

func checkSubscribed(v fleet.View, load control.FeedLoad) error {
	if err := v.CheckFormed(); err != nil {
		return err
	}
	open := v.Primary().Subscribers.Open
	return cli.ErrorIf(open != load.Subscribers, "%d of %d subscribers are open", open, load.Subscribers)
}

// alternate measures the fleets in turns, and returns the windows of each. load is that of the
// first fleet, whose subscribers must stay open.
func (b *broadcast) alternate(
	ctx context.Context, fleets []*fleet.Fleet, callers int, load control.FeedLoad,
) ([][]fleet.Window, error) {
	windows := make([][]fleet.Window, len(fleets))
	for round := range b.rounds {
		for turn := range fleets {
			i := (round + turn) % len(fleets)
			w, err := fleets[i].Window(ctx, callers, b.window/5, b.window)
			for retries := 0; errors.Is(err, fleet.ErrDisturbed) && retries < measure.MaxRetries; retries++ {
				fmt.Fprintf(b.progress, "%s: discarded a window: %v\n", fleets[i].System.Name, err)
				w, err = fleets[i].Window(ctx, callers, b.window/5, b.window)
			}
			if err != nil {
				return nil, err
			}
			windows[i] = append(windows[i], w)
		}
	}
	v, err := fleets[0].View(ctx)
	if err != nil {
		return nil, err
	}
	return windows, checkSubscribed(v, load)
}

// printCPU prints the ratio of the two fleets' CPU time per delivery.
func (b *broadcast) printCPU(load control.FeedLoad, windows [][]fleet.Window) {
	for _, all := range windows {
		part := func(cpu func(fleet.Window) time.Duration) float64 {
			return stats.Median(collectFigure(all, func(w fleet.Window) float64 {
				return stats.Microseconds(cpu(w)) / float64(w.Deliveries)
			}))
		}
		fmt.Fprintf(b.progress, "%s, µs per delivery: client %.1f, primary %.1f, backups %.1f\n", all[0].System,
			part(func(w fleet.Window) time.Duration { return w.Client.CPU() }),
			part(func(w fleet.Window) time.Duration { return w.Primary.CPU() }),
			part(func(w fleet.Window) time.Duration { return w.Backups.CPU() }))
	}
	b.print(fmt.Sprint("cpu_x_plain_", load.Subscribers), "%.2f", ratioPerRound(windows, cpuPerDelivery))
}

// print prints the median of the rounds as a figure, and their range as progress.
func (b *broadcast) print(name, format string, rounds []float64) {
	median, lowest, highest := stats.Spread(rounds)
	fmt.Fprintf(b.progress, "%s ranged from "+format+" to "+format+"\n", name, lowest, highest)
	fmt.Fprintf(b.out, "%s="+format+"\n", name, median)
}

func cpuPerDelivery(w fleet.Window) float64 { return w.All().CPU().Seconds() / float64(w.Deliveries) }

func backupShare(w fleet.Window) float64 { return w.Backups.CPU().Seconds() / w.All().CPU().Seconds() }

// writeP99 is in milliseconds.
func writeP99(w fleet.Window) float64 { return w.P99.Seconds() * 1000 }

// ratioPerRound divides the first fleet's figure by the second's, in each round.
func ratioPerRound(windows [][]fleet.Window, figure func(fleet.Window) float64) []float64 {
	values := collectFigure(windows[0], figure)
	for round, w := range windows[1] {
		values[round] /= figure(w)
	}
	return values
}
