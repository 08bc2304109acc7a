package workload

import (
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/measure"
	"github.com/understudy-rpc/understudy/bench/report"
)

// windowPair holds back-to-back windows of the two revisions.
type windowPair struct {
	number  int
	windows [2]fleet.Window
}

// ratio returns the working tree's value divided by the base's.
func (p windowPair) ratio(m measure.Metric) float64 {
	return m.Value(p.windows[atTree]) / m.Value(p.windows[atBase])
}

// ratios holds the results of the revisions benchmark.
type ratios struct {
	cfg   measure.Plan
	pairs []windowPair
}

// The metrics compared between revisions.
var (
	revisionCPU    = measure.FindMetric("cpu")
	revisionAllocs = []measure.Metric{
		measure.FindMetric("allocs_client"), measure.FindMetric("allocs_primary"),
		measure.FindMetric("alloc_bytes_client"), measure.FindMetric("alloc_bytes_primary"),
	}
)

var errRegression = errors.New("cost per call regressed")

// evaluate prints all ratios and each median with its confidence interval. It returns an error if
// an interval lies entirely above limit (CPU) or limitAllocs (allocations).
func (r ratios) evaluate(out io.Writer, limit, limitAllocs float64) (err error) {
	for _, s := range r.cfg.Systems {
		for _, callers := range r.cfg.Callers {
			pairs := r.pairsFor(s, callers)
			if len(pairs) < stats.MinSamples {
				err = errors.Join(err, fmt.Errorf("%s: only %d valid rounds at %s, out of %d; the machine is too busy",
					s, len(pairs), describeLoad(callers), r.cfg.Rounds))
				continue
			}
			fmt.Fprintf(out, "\n%s, %s, %d rounds\n", s, describeLoad(callers), len(pairs))
			err = errors.Join(err, evaluateMetric(out, revisionCPU, pairs, limit))
			for _, m := range revisionAllocs {
				err = errors.Join(err, evaluateMetric(out, m, pairs, limitAllocs))
			}
		}
	}
	return err
}

// evaluateMetric prints and checks one metric for one system and caller count.
func evaluateMetric(out io.Writer, m measure.Metric, pairs []windowPair, limit float64) error {
	var values [2][]float64
	var all []float64
	var text strings.Builder
	for _, p := range pairs {
		for i := range values {
			values[i] = append(values[i], m.Value(p.windows[i]))
		}
		all = append(all, p.ratio(m))
		fmt.Fprintf(&text, " %.3f", p.ratio(m))
	}
	low, high := stats.MedianInterval(all)
	verdict := ""
	var err error
	if low > limit {
		verdict = fmt.Sprintf("  more than × %.3g", limit)
		w := pairs[0].windows[atTree]
		err = fmt.Errorf("%w: %s, %s: %s × %.3f (%.3f-%.3f)",
			errRegression, w.System, describeLoad(w.Callers), m.Name, stats.Median(all), low, high)
	}
	fmt.Fprintf(out, "  %-20s %8s → %-8s × %.3f (%.3f-%.3f)%s\n    rounds:%s\n", m.Name,
		report.Number(stats.Median(values[atBase])), report.Number(stats.Median(values[atTree])), stats.Median(all),
		low, high, verdict,
		text.String())
	return err
}

// pairsFor returns the pairs for one system and caller count.
func (r ratios) pairsFor(system string, callers int) (pairs []windowPair) {
	for _, p := range r.pairs {
		if w := p.windows[atTree]; w.System == system && w.Callers == callers {
			pairs = append(pairs, p)
		}
	}
	return pairs
}

// mainCallers is the number of callers with which mainFigures are measured.
const mainCallers = 64

// mainFigures are the systems with server.Main whose ratios have names.
var mainFigures = []struct{ prefix, system string }{
	{"token_", "main-token"}, {"table_", "main-table"}, {"stock_", "main-stock"},
}

// At a moderate rate, calls rarely share a message or a sync, so each pays for all of its own.
const (
	pacedSystem = "main-table-journal-stock"
	pacedRate   = 800 // calls per second
	// paced is the number of callers in a window with that rate, as in fleet.Window.
	paced = 0
)

func describeLoad(callers int) string {
	if callers == paced {
		return fmt.Sprintf("%d calls/s", pacedRate)
	}
	return report.Callers(callers)
}

// printMainFigures prints a name=value line for each named ratio that r has measured.
func (r ratios) printMainFigures(out io.Writer) {
	for _, f := range mainFigures {
		printRatios(out, f.prefix, r.pairsFor(f.system, mainCallers))
	}
	printRatios(out, "stock_paced_", r.pairsFor(pacedSystem, paced))
}

func printRatios(out io.Writer, prefix string, pairs []windowPair) {
	if len(pairs) == 0 {
		return
	}

	for _, metric := range []string{"cpu", "p99"} {
		var all []float64
		for _, p := range pairs {
			all = append(all, p.ratio(measure.FindMetric(metric)))
		}
		printMedian(out, prefix+metric+"_x_before", all)
	}
}
