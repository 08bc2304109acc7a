// Command apidiff checks that the Go API is compatible with a committed baseline. It runs in the
// repository's root, and its arguments are the directories of the modules.
//
// Like the files in Go's own api directory, the baseline has one line for each feature on which a
// program can depend, so a change is compatible if it removes no line. The baselines of
// golang.org/x/exp/cmd/apidiff are compiler output, which a reviewer could not read.
package main

import (
	"errors"
	"flag"
	"fmt"
	"go/importer"
	"go/token"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
)

const (
	module       = "github.com/understudy-rpc/understudy"
	baselineFile = "tools/baseline/api.txt"
	promiseFile  = "docs/reference/api.md"
)

func main() {
	write := flag.Bool("w", false, "replace the baseline with the current API")
	flag.Parse()
	if err := run(flag.Args(), *write); err != nil {
		fmt.Fprintln(os.Stderr, "apidiff:", err)
		os.Exit(1)
	}
}

func run(dirs []string, write bool) error {
	var current []string
	for _, dir := range dirs {
		if strings.HasPrefix(dir, "cmd/") { // commands have no API
			continue
		}
		features, err := describeModule(dir)
		if err != nil {
			return fmt.Errorf("load %s: %w", dir, err)
		}
		current = append(current, features...)
	}
	if write {
		return writeBaseline(current)
	}

	baseline, err := os.ReadFile(baselineFile)
	if err != nil {
		return err
	}
	return compare(string(baseline), current)
}

// describeModule returns the features of the public packages of the module in dir.
func describeModule(dir string) (features []string, err error) {
	list := exec.Command("go", "-C", dir, "list", "-export", "-f", "{{.ImportPath}} {{.Export}}", "./...")
	list.Stderr = os.Stderr
	out, err := list.Output()
	if err != nil {
		return nil, err
	}

	for line := range strings.Lines(string(out)) {
		path, exportFile, _ := strings.Cut(strings.TrimSpace(line), " ")
		if strings.Contains(path+"/", "/internal/") {
			continue
		}
		open := func(string) (io.ReadCloser, error) { return os.Open(exportFile) }
		pkg, err := importer.ForCompiler(token.NewFileSet(), "gc", open).Import(path)
		if err != nil {
			return nil, err
		}
		features = append(features, describe(pkg)...)
	}
	return features, nil
}

// compare returns an error that lists the lines of baseline that current lacks.
func compare(baseline string, current []string) error {
	if baseline == "" {
		return errors.New(baselineFile + " is empty; restore it")
	}

	var missing []string
	for line := range strings.Lines(baseline) {
		if feature := strings.TrimSpace(line); !slices.Contains(current, feature) {
			missing = append(missing, feature)
		}
	}
	if len(missing) > 0 {
		return fmt.Errorf("these were removed or changed; for an intended break, see CONTRIBUTING.md:\n\t%s",
			strings.Join(missing, "\n\t"))
	}
	return nil
}

// writeBaseline stores the features that the compatibility promise covers.
func writeBaseline(features []string) error {
	page, err := os.ReadFile(promiseFile)
	if err != nil {
		return err
	}
	p := parsePromise(string(page))

	features = slices.DeleteFunc(features, func(feature string) bool {
		name, _, _ := strings.Cut(feature, " ")
		return !p.covers(name)
	})
	slices.Sort(features)
	return os.WriteFile(baselineFile, []byte(strings.Join(features, "\n")+"\n"), 0o644)
}

// A promise has the entries of the table in promiseFile. The value is false for an excluded name.
type promise map[string]bool

func parsePromise(page string) promise {
	p := promise{}
	for line := range strings.Lines(page) {
		if !strings.HasPrefix(line, "| `") {
			continue
		}
		cells := strings.Split(line, "|")
		for name := range strings.FieldsSeq(cells[1]) {
			p[strings.Trim(name, "`,")] = false
		}
		for name := range strings.FieldsSeq(cells[2]) {
			p[strings.Trim(name, "`,")] = true
		}
	}
	return p
}

// covers applies the longest entry that matches name. A name without an entry is covered.
func (p promise) covers(name string) bool {
	if covered, ok := p[name]; ok {
		return covered
	}

	dot := strings.LastIndex(name, ".")
	if dot < 0 {
		return true
	}
	if covered, ok := p[name[:dot]+".*"]; ok {
		return covered
	}
	return p.covers(name[:dot])
}
