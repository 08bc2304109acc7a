package workload

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
)

// printEstimate prints a figure and the bounds of its confidence interval as name=value lines.
func printEstimate(out io.Writer, name string, value, low, high float64) {
	fmt.Fprintf(out, "%[1]s=%.2[2]f\n%[1]s_low=%.2[3]f\n%[1]s_high=%.2[4]f\n", name, value, low, high)
}

// printMedian prints the median of values as an estimate. If they are too few for a confidence
// interval, it prints their range instead.
func printMedian(out io.Writer, name string, values []float64) {
	mid, low, high := stats.Spread(values)
	if len(values) >= stats.MinSamples {
		low, high = stats.MedianInterval(values)
	}
	printEstimate(out, name, mid, low, high)
}

// collectFigure returns a figure of each result.
func collectFigure[R any](results []R, figure func(R) float64) (values []float64) {
	for _, r := range results {
		values = append(values, figure(r))
	}
	return values
}

// figureSamples holds the values of each figure in several runs.
type figureSamples map[string][]float64

// add adds the figures of one run, and prints them as progress.
func (s figureSamples) add(progress io.Writer, run int, values map[string]float64) {
	for _, name := range slices.Sorted(maps.Keys(values)) {
		fmt.Fprintf(progress, "run %d: %s %.2f\n", run+1, name, values[name])
		s[name] = append(s[name], values[name])
	}
}

func (s figureSamples) printMedians(out io.Writer) {
	for _, name := range slices.Sorted(maps.Keys(s)) {
		printMedian(out, name, s[name])
	}
}

// figures holds the values of name=value lines, and records the names that were needed but absent.
type figures struct {
	text    string // all lines
	values  map[string]float64
	missing []string
}

// parseFigures ignores all other lines. A later value replaces an earlier one.
func parseFigures(text string) *figures {
	all := &figures{text: text, values: map[string]float64{}}
	for line := range strings.Lines(text) {
		name, value, _ := strings.Cut(strings.TrimSpace(line), "=")
		if v, err := strconv.ParseFloat(value, 64); err == nil {
			all.values[name] = v
		}
	}
	return all
}

func (all *figures) has(name string) bool {
	_, ok := all.values[name]
	return ok
}

// get returns a figure that is required; see checkComplete.
func (all *figures) get(name string) float64 {
	if !all.has(name) && !slices.Contains(all.missing, name) {
		all.missing = append(all.missing, name)
	}
	return all.values[name]
}

// checkComplete returns an error if any call of get has found no figure.
func (all *figures) checkComplete() error {
	return cli.ErrorIf(len(all.missing) > 0, "the input lacks %s", strings.Join(all.missing, ", "))
}

// estimate formats a required figure, with its interval if it has one.
func (all *figures) estimate(name string, decimals int) string {
	text := fmt.Sprintf("%.*f", decimals, all.get(name))
	if all.has(name + "_low") {
		text += fmt.Sprintf(" (%.*f–%.*f)", decimals, all.get(name+"_low"), decimals, all.get(name+"_high"))
	}
	return text
}

// rounded formats a required figure as a whole number, without its interval.
func (all *figures) rounded(name string) string { return fmt.Sprintf("%.0f", all.get(name)) }
