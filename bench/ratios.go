package main

import (
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
)

// windowPair holds back-to-back windows of the two revisions.
type windowPair struct {
	number  int
	windows [2]window
}

// ratio returns the working tree's value divided by the base's.
func (p windowPair) ratio(m metric) float64 {
	return m.value(p.windows[atTree]) / m.value(p.windows[atBase])
}

// ratios holds the results of the revisions subcommand.
type ratios struct {
	cfg   config
	pairs []windowPair
}

// The metrics compared between revisions.
var (
	revisionCPU    = findMetric("cpu")
	revisionAllocs = []metric{
		findMetric("allocs_client"), findMetric("allocs_primary"),
		findMetric("alloc_bytes_client"), findMetric("alloc_bytes_primary"),
	}
)

// confidence is the confidence level of medianInterval.
const confidence = 0.95

// minRounds is the smallest sample whose range contains the true median with that confidence.
const minRounds = 6

var errRegression = errors.New("cost per call regressed")

// evaluate prints all ratios and each median with its confidence interval. It returns an error if
// an interval lies entirely above limit (CPU) or limitAllocs (allocations).
func (r ratios) evaluate(out io.Writer, limit, limitAllocs float64) (err error) {
	for _, s := range r.cfg.Systems {
		for _, callers := range r.cfg.Callers {
			pairs := r.pairsFor(s, callers)
			if len(pairs) < minRounds {
				err = errors.Join(err, fmt.Errorf("%s: only %d valid rounds at %s, out of %d; the machine is too busy",
					s, len(pairs), formatCallers(callers), r.cfg.Rounds))
				continue
			}
			fmt.Fprintf(out, "\n%s, %s, %d rounds\n", s, formatCallers(callers), len(pairs))
			err = errors.Join(err, evaluateMetric(out, revisionCPU, pairs, limit))
			for _, m := range revisionAllocs {
				err = errors.Join(err, evaluateMetric(out, m, pairs, limitAllocs))
			}
		}
	}
	return err
}

// evaluateMetric prints and checks one metric for one system and caller count.
func evaluateMetric(out io.Writer, m metric, pairs []windowPair, limit float64) error {
	var values [2][]float64
	var all []float64
	var text strings.Builder
	for _, p := range pairs {
		for i := range values {
			values[i] = append(values[i], m.value(p.windows[i]))
		}
		all = append(all, p.ratio(m))
		fmt.Fprintf(&text, " %.3f", p.ratio(m))
	}
	low, high := medianInterval(all)
	verdict := ""
	var err error
	if low > limit {
		verdict = fmt.Sprintf("  more than × %.3g", limit)
		w := pairs[0].windows[atTree]
		err = fmt.Errorf("%w: %s, %s: %s × %.3f (%.3f-%.3f)",
			errRegression, w.System, formatCallers(w.Callers), m.name, median(all), low, high)
	}
	fmt.Fprintf(out, "  %-20s %8s → %-8s × %.3f (%.3f-%.3f)%s\n    rounds:%s\n", m.name,
		formatNumber(median(values[atBase])), formatNumber(median(values[atTree])), median(all), low, high, verdict,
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

// medianInterval returns a distribution-free confidence interval for the median. The number of
// samples below the true median is binomial, so the interval from the kth smallest to the kth
// largest sample misses it with probability 2*P(fewer than k are below). It sorts values, which
// must have at least minRounds elements.
func medianInterval(values []float64) (low, high float64) {
	slices.Sort(values)
	n := len(values)
	k := 0
	below := 0.0 // probability that at most k samples are below the median
	for ; ; k++ {
		below += math.Exp(logChoose(n, k) - float64(n)*math.Ln2)
		if 2*below > 1-confidence {
			break
		}
	}
	// k is now the highest 1-based rank that achieves the confidence level.
	return values[k-1], values[n-k]
}

// logChoose returns the natural logarithm of the binomial coefficient C(n, k).
func logChoose(n, k int) float64 {
	g := func(v int) float64 { r, _ := math.Lgamma(float64(v + 1)); return r }
	return g(n) - g(k) - g(n-k)
}
