package workload

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/measure"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// quorumToOff compares a healthy group that has quorum commit with one that does not.
var quorumToOff = ratio{"quorum_", "main-quorum", "main-journal"}

// Stragglers prints what quorum commit gains with a slow replica, in fake time, and then what it
// costs real processes. README.md describes the name=value lines.
func Stragglers(args []string, out, errOut io.Writer) error {
	d := &defaultsRun{out: out, progress: errOut}
	err := cli.Parse("stragglers", args, errOut, func(f *flag.FlagSet) {
		f.IntVar(&d.rounds, "rounds", 9, "number of windows and kills per real system; 0 measures only in fake time")
		f.DurationVar(&d.window, "window", 2*time.Second, "duration of one window")
	}, func() error {
		return cli.ErrorIf(d.rounds < 0 || d.window <= 0, "-rounds must not be negative, and -window must be positive")
	})
	if err != nil {
		return err
	}

	ctx, cancel := cli.Interruptible(time.Hour)
	defer cancel()
	if err := runProgram(ctx, out, errOut, "go", "run", "./slowdisk", "-stragglers"); err != nil || d.rounds == 0 {
		return err
	}

	cond := meter.Observe(ctx)
	err = errors.Join(d.measureQuorumCPU(ctx), d.measureQuorumPause(ctx))
	cond.End(ctx)
	_, printErr := fmt.Fprintf(out, "# %v\n", cond)
	return errors.Join(err, printErr)
}

func (d *defaultsRun) measureQuorumCPU(ctx context.Context) (err error) {
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	d.etcd = etcd.Addr

	r := quorumToOff
	for _, l := range []cpuLoad{atRate(loneRate), atRate(800)} {
		windows, err := d.measureCounter(ctx, []ratio{r}, fleet.DefaultConfig(), l.load)
		if err != nil {
			return err
		}
		ratios := windows.Ratios(measure.FindMetric("cpu"), r.system, r.baseline)
		printMedian(d.out, r.prefix+l.name("cpu_x_off"), ratios)
	}
	return nil
}

func (d *defaultsRun) measureQuorumPause(ctx context.Context) error {
	pauses := map[string][]float64{}
	for range d.rounds {
		for _, name := range []string{quorumToOff.system, quorumToOff.baseline} {
			pause, err := measurePause(ctx, name, "", d.progress)
			if err != nil {
				return err
			}
			pauses[name] = append(pauses[name], pause)
		}
	}

	printMedian(d.out, "quorum_kill_pause_ms", pauses[quorumToOff.system])
	printMedian(d.out, "off_kill_pause_ms", pauses[quorumToOff.baseline])
	return nil
}
