package measure

import (
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/report"
)

// Result holds the results of one run.
type Result struct {
	Begun      time.Time     `json:"begun"`
	Took       time.Duration `json:"took"`
	Machine    meter.Machine `json:"machine"`
	LoadBefore string        `json:"load_before"` // load averages
	LoadAfter  string        `json:"load_after"`
	Config     Plan          `json:"config"`
	Disturbed  int           `json:"disturbed"` // number of discarded windows
	Notes      []string      `json:"notes,omitempty"`
	Figures    []Figure      `json:"figures"`
	Rounds     []Round       `json:"rounds"`
}

// RoundsFor returns the rounds for one system and caller count.
func (r *Result) RoundsFor(system string, callers int) (rounds []Round) {
	for _, round := range r.Rounds {
		if round.Window.System == system && round.Window.Callers == callers {
			rounds = append(rounds, round)
		}
	}
	return rounds
}

// NumRounds returns the number of rounds per system and caller count.
func (r *Result) NumRounds() int {
	return len(r.Rounds) / max(1, len(r.Config.Systems)*len(r.Config.Callers))
}

// WriteJSON computes r.Figures, and writes r with every window.
func (r *Result) WriteJSON(out io.Writer) error {
	for _, callers := range r.Config.Callers {
		for _, s := range r.Config.Systems {
			for _, m := range Metrics {
				r.Figures = append(r.Figures, FigureOf(m, r.RoundsFor(s, callers)))
			}
		}
	}
	enc := json.NewEncoder(out)
	enc.SetIndent("", "\t")
	return enc.Encode(r)
}

// WriteText writes one table for each number of callers.
func (r *Result) WriteText(out io.Writer) error {
	m := r.Machine
	cfg := r.Config
	fmt.Fprintf(out, "\n%v\n", m)
	fmt.Fprintf(out, "%s, duration %v; load average %s before, %s after\n",
		r.Begun.UTC().Format("2006-01-02 15:04 MST"), r.Took.Round(time.Second), r.LoadBefore, r.LoadAfter)
	fmt.Fprintf(out, "%d replicas, all executing; requests of %d bytes; %s%d windows of %v each, between windows of "+
		"plain gRPC; %d discarded\n",
		cfg.Replicas, cfg.Request, cfg.DelayText(), r.NumRounds(), cfg.Window, r.Disturbed)
	for _, n := range r.Notes {
		fmt.Fprintln(out, n)
	}
	fmt.Fprintln(out, "value, × ratio to plain gRPC in the adjacent windows: median (min-max)")
	for _, callers := range cfg.Callers {
		fmt.Fprintln(out)
		if err := r.table(out, callers); err != nil {
			return err
		}
	}
	return nil
}

func (r *Result) table(out io.Writer, callers int) error {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintf(w, "%s\tplain\t%s\n", report.Callers(callers), strings.Join(r.Config.Systems, "\t"))
	for _, m := range Metrics {
		fmt.Fprint(w, m.Text)
		for i, s := range r.Config.Systems {
			f := FigureOf(m, r.RoundsFor(s, callers))
			if i == 0 {
				fmt.Fprintf(w, "\t%s", report.Number(r.Plain(m, callers)))
			}
			fmt.Fprintf(w, "\t%s", report.Number(f.Value))
			if f.Ratio > 0 {
				fmt.Fprintf(w, " ×%.2f (%.2f-%.2f)", f.Ratio, f.Min, f.Max)
			}
		}
		fmt.Fprintln(w)
	}
	return w.Flush()
}

// Plain returns the median of m over the plain gRPC windows.
func (r *Result) Plain(m Metric, callers int) float64 {
	var values []float64
	for _, s := range r.Config.Systems {
		for i, round := range r.RoundsFor(s, callers) {
			if i == 0 {
				values = append(values, m.Value(round.Before))
			}
			values = append(values, m.Value(round.After))
		}
	}
	return stats.Median(values)
}
