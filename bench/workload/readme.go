package workload

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/report"
)

// A publishedRun is a run of a benchmark whose figures appear in the documentation.
type publishedRun struct {
	name    string
	command cli.Command
	flags   string
}

var publishedRuns = []publishedRun{
	{"pause", Pause, "-only kill,hang,raft,handover,rows,sessions"},
	{"defaults", Defaults, ""},
	{"ordinary", Ordinary, ""},
	{"orders", Orders, ""},
	{"stragglers", Stragglers, ""},
	{"peers", Peers, ""},
	{"overload", Overload, ""},
	{"restart", Restart, ""},
}

// Readme runs the published benchmarks, and saves the output of each. It then writes the tables of
// the main README and of the benchmark reference from the saved outputs.
func Readme(args []string, out, errOut io.Writer) error {
	list := func() (parts []benchPart) {
		for _, r := range publishedRuns {
			parts = append(parts, benchPart{r.name, func(context.Context) error { return r.save(out, errOut) }})
		}
		return parts
	}

	var renderOnly bool
	parts, err := parseParts("readme", args, errOut, list, func(f *flag.FlagSet) {
		f.BoolVar(&renderOnly, "render", false, "measure nothing, and write the tables from the saved outputs")
	}, func() error { return nil })
	if err != nil {
		return err
	}

	if !renderOnly {
		ctx, cancel := cli.Interruptible(2 * time.Hour)
		defer cancel()
		err = runParts(ctx, parts)
	}
	return errors.Join(err, writePages())
}

func resultsPath(benchmark string) string { return filepath.Join(report.ResultsDir, benchmark+".txt") }

// save runs the benchmark, and copies its output to out and to its file. The file keeps the figures
// of a run that fails, so that only the failed part needs to be repeated.
func (r publishedRun) save(out, progress io.Writer) error {
	if err := os.MkdirAll(report.ResultsDir, 0o755); err != nil {
		return err
	}
	file, err := os.Create(resultsPath(r.name))
	if err != nil {
		return err
	}

	fmt.Fprintf(progress, "running %s\n", r.name)
	err = r.command(strings.Fields(r.flags), io.MultiWriter(file, out), progress)
	return errors.Join(err, file.Close())
}

// readResults returns the saved output of each published benchmark that has one.
func readResults() (map[string]string, error) {
	results := map[string]string{}
	for _, r := range publishedRuns {
		output, err := os.ReadFile(resultsPath(r.name))
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return nil, err
		}
		results[r.name] = string(output)
	}
	return results, nil
}

// writePages replaces every section. If the figures of one are incomplete, it writes the others and
// then returns an error.
func writePages() error {
	results, err := readResults()
	if err != nil {
		return err
	}

	for _, s := range sections {
		body, renderErr := s.render(results)
		err = errors.Join(err, renderErr, report.ReplaceSection(s.page, s.name, body))
	}
	return err
}
