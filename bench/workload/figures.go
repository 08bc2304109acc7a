package workload

import (
	"flag"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/report"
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

// referenceVar declares the flag that names the page in which a benchmark replaces its section.
func referenceVar(f *flag.FlagSet, file *string) {
	f.StringVar(file, "reference", report.ReferenceFile, "`page` whose section is replaced; empty to write none")
}

// publish replaces a section of the reference, unless file is empty.
func publish(file, section, body string) error {
	if file == "" {
		return nil
	}
	return report.ReplaceSection(file, section, body)
}

// figures holds the values of name=value lines, and records the names that were needed but absent.
type figures struct {
	values  map[string]float64
	missing []string
}

// parseFigures ignores all other lines. A later value replaces an earlier one.
func parseFigures(text string) *figures {
	all := &figures{values: map[string]float64{}}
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

// ratio formats a required ratio, with its interval if it has one.
func (all *figures) ratio(name string) string {
	return "× " + all.estimate(name, 2)
}

// optionalRatio is like ratio, but returns "" for a figure that was not measured.
func (all *figures) optionalRatio(name string) string {
	if !all.has(name) {
		return ""
	}
	return all.ratio(name)
}
