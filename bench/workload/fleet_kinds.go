package workload

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy/bench/internal/stats"
)

// A workerKind is a way in which the workers reach the group.
type workerKind struct {
	name     string
	isStock  bool
	usesEtcd bool // instead of seeds

	hidesSocket bool // so that the kernel reports no loss, as on macOS
}

var (
	stockWorkers  = workerKind{name: "stock", isStock: true}
	seedWorkers   = workerKind{name: "seeds"}
	etcdWorkers   = workerKind{name: "etcd", usesEtcd: true}
	hiddenWorkers = workerKind{name: "hidden", hidesSocket: true}

	workerKinds = []workerKind{stockWorkers, seedWorkers, hiddenWorkers, etcdWorkers}
)

func kindNames() (names []string) {
	for _, kind := range workerKinds {
		names = append(names, kind.name)
	}
	return names
}

// selectKinds returns the kinds that the flag -kinds names.
func selectKinds(list string) (selected []workerKind, _ error) {
	for name := range strings.SplitSeq(list, ",") {
		i := slices.Index(kindNames(), name)
		if i < 0 {
			return nil, fmt.Errorf("unknown kind %q", name)
		}
		selected = append(selected, workerKinds[i])
	}
	return selected, nil
}

// measureInTurns calls measure for each run of each kind, and returns the results of those that
// succeed. The kinds take turns, and every other round is reversed to cancel the machine's drift.
func measureInTurns[R any](
	ctx context.Context, kinds []workerKind, runs int, measure func(kind workerKind, run int) (R, error),
) (results map[workerKind][]R, failures error) {
	results = map[workerKind][]R{}
	kinds = slices.Clone(kinds)
	for run := range runs {
		for _, kind := range kinds {
			if ctx.Err() != nil {
				return results, errors.Join(failures, context.Cause(ctx))
			}

			r, err := measure(kind, run)
			if err != nil {
				failures = errors.Join(failures, fmt.Errorf("%s, run %d: %w", kind.name, run+1, err))
				continue
			}
			results[kind] = append(results[kind], r)
		}
		slices.Reverse(kinds)
	}
	return results, failures
}

// printRuns prints the median of a figure, and its value in each run.
func printRuns[R any](out io.Writer, name string, results []R, figure func(R) float64) {
	values := collectFigure(results, figure)
	printMedian(out, name, values)
	printEachRun(out, name, values)
}

// printWorstRun prints the maximum of a count, and its value in each run.
func printWorstRun[R any](out io.Writer, name string, results []R, count func(R) int) {
	values := collectFigure(results, func(r R) float64 { return float64(count(r)) })
	fmt.Fprintf(out, "%s=%.0f\n", name, slices.Max(values))
	printEachRun(out, name, values)
}

func printEachRun(out io.Writer, name string, values []float64) {
	var texts []string
	for _, v := range values {
		texts = append(texts, strings.TrimSuffix(fmt.Sprintf("%.2f", v), ".00"))
	}
	fmt.Fprintf(out, "%s_each=%s\n", name, strings.Join(texts, ","))
}

// printRatio prints the ratio of a figure's medians, unless the others were not measured.
func printRatio[R any](out io.Writer, name string, results, others []R, figure func(R) float64) {
	if len(others) == 0 {
		return
	}
	ratio := stats.Median(collectFigure(results, figure)) / stats.Median(collectFigure(others, figure))
	fmt.Fprintf(out, "%s=%.3f\n", name, ratio)
}
