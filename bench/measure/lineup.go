package measure

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy/bench/fleet"
)

// Lineup is a set of running systems that take turns. It is not safe for concurrent use.
type Lineup struct {
	Fleets []*fleet.Fleet
	Notes  []string // one line for each discarded window and each failed start

	cfg      fleet.Config
	etcd     string
	progress io.Writer
}

// StartLineup starts the named systems. If that fails, it starts them again one at a time. The
// caller must call Stop even if it returns an error.
func StartLineup(
	ctx context.Context, names []string, cfg fleet.Config, etcd string, progress io.Writer,
) (*Lineup, error) {
	fleets, err := fleet.StartAll(ctx, names, cfg, etcd)
	l := &Lineup{Fleets: fleets, cfg: cfg, etcd: etcd, progress: progress}
	if err == nil {
		return l, nil
	}
	l.note("Repeated a start: %.400v", err)
	for i := range l.Fleets {
		if err := l.restart(ctx, i); err != nil {
			return l, err
		}
	}
	return l, nil
}

// Stop stops all systems.
func (l *Lineup) Stop() { fleet.StopAll(l.Fleets) }

// PrintNotes prints the notes as comments, and names each system that has lost a server for a time.
func (l *Lineup) PrintNotes(out io.Writer) {
	for _, note := range l.Notes {
		fmt.Fprintf(out, "# %s\n", note)
	}
	for _, f := range l.Fleets {
		if f.Rejoined {
			fmt.Fprintf(out, "# The figures of %s include an eviction or a failover.\n", f.System.Name)
		}
	}
}

func (l *Lineup) note(format string, args ...any) {
	text := strings.ReplaceAll(fmt.Sprintf(format, args...), "\n", " ")
	l.Notes = append(l.Notes, text)
	fmt.Fprintln(l.progress, text)
}

// restart replaces fleet i with new processes.
func (l *Lineup) restart(ctx context.Context, i int) (err error) {
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	l.Fleets[i].Stop()
	l.Fleets[i], err = fleet.Start(ctx, l.Fleets[i].System, l.cfg, l.etcd)
	return err
}

// Order returns the indexes of the fleets in the order of a round. Every second round has the
// reverse order, which cancels a drift of the machine's speed.
func (l *Lineup) Order(round int) []int {
	order := make([]int, len(l.Fleets))
	for i := range order {
		order[i] = i
	}
	if round%2 == 1 {
		slices.Reverse(order)
	}
	return order
}

// Measure takes one window of each system per round, and then checks their states. It omits a round
// in which some system has no valid window, and returns an error if that leaves no round.
func (l *Lineup) Measure(ctx context.Context, rounds int, load fleet.Load) (Windows, error) {
	var all Windows
	for round := range rounds {
		windows, err := l.round(ctx, round, load)
		switch {
		case err == nil:
			all = append(all, windows)
		case !errors.Is(err, errNoWindow):
			return nil, err
		}
	}
	if len(all) == 0 {
		return nil, errNoWindow
	}
	return all, fleet.CheckAll(ctx, l.Fleets)
}

var errNoWindow = errors.New("no valid window; the machine may be too busy")

func (l *Lineup) round(ctx context.Context, round int, load fleet.Load) (map[string]fleet.Window, error) {
	windows := map[string]fleet.Window{}
	for _, i := range l.Order(round) {
		w, err := l.window(ctx, i, load)
		if err != nil {
			return nil, err
		}
		windows[w.System] = w
		fmt.Fprintf(l.progress, "round %d: %s: %.0f calls/s, %.0f µs of CPU per call, p50 %v\n", round+1, w.System,
			CallRate.Value(w), FindMetric("cpu").Value(w), w.P50)
	}
	return windows, nil
}

// window measures fleet i. It repeats a disturbed window, and restarts the fleet after any other
// error, as when its client is connected to a former leader.
func (l *Lineup) window(ctx context.Context, i int, load fleet.Load) (fleet.Window, error) {
	for range 1 + MaxRetries {
		w, err := l.Fleets[i].Measure(ctx, load)
		if err == nil {
			return w, nil
		}
		l.note("Discarded a window of %s: %.400v", l.Fleets[i].System.Name, err)
		if errors.Is(err, fleet.ErrDisturbed) {
			continue
		}
		if err := l.restart(ctx, i); err != nil {
			return w, err
		}
	}
	return fleet.Window{}, errNoWindow
}

// Windows holds, for each round, the window of each system by its name.
type Windows []map[string]fleet.Window

// Values returns a metric of one system in each round.
func (all Windows) Values(m Metric, system string) (values []float64) {
	for _, round := range all {
		values = append(values, m.Value(round[system]))
	}
	return values
}

// Ratios returns the ratio of a metric between two systems in each round.
func (all Windows) Ratios(m Metric, system, baseline string) (ratios []float64) {
	for _, round := range all {
		ratios = append(ratios, m.Value(round[system])/m.Value(round[baseline]))
	}
	return ratios
}
