// Command apidiff checks that the Go API equals a committed baseline. It runs in the
// repository's root, and its arguments are the directories of the modules.
//
// Like the files in Go's own api directory, the baseline has one line for each feature on which a
// program can depend, so a change is compatible if it removes no line. The baselines of
// golang.org/x/exp/cmd/apidiff are compiler output, which a reviewer could not read.
//
// The baseline omits the names that a doc comment marks as unstable; see
// docs/reference/compatibility.md.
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
)

func main() {
	write := flag.Bool("w", false, "replace the baseline with the current API")
	add := flag.Bool("add", false, "like -w, but fail if that would remove a line")
	flag.Parse()
	if err := run(flag.Args(), *write, *add); err != nil {
		fmt.Fprintln(os.Stderr, "apidiff:", err)
		os.Exit(1)
	}
}

func run(dirs []string, write, add bool) error {
	var current []string
	declared := marks{}
	for _, dir := range dirs {
		if strings.HasPrefix(dir, "cmd/") { // commands have no API
			continue
		}
		features, err := describeModule(dir, declared)
		if err != nil {
			return fmt.Errorf("load %s: %w", dir, err)
		}
		current = append(current, features...)
	}

	covered, err := declared.apply(current)
	if err != nil {
		return err
	}

	if !write {
		baseline, err := os.ReadFile(baselineFile)
		if err != nil {
			return err
		}
		if err := compare(string(baseline), covered); err != nil {
			return err
		}
		if !add {
			return checkListed(string(baseline), covered)
		}
	}

	fmt.Printf("apidiff: %d names are promised\n", len(namesOf(covered)))
	return os.WriteFile(baselineFile, []byte(strings.Join(covered, "\n")+"\n"), 0o644)
}

// describeModule returns the features of the public packages of the module in dir, and adds their
// names to declared.
func describeModule(dir string, declared marks) (features []string, err error) {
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

		if err := declared.addDir(qualify(pkg), "."+strings.TrimPrefix(path, module)); err != nil {
			return nil, err
		}
		declared.addPromoted(pkg)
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

// checkListed returns an error that lists the features of current that baseline lacks.
func checkListed(baseline string, current []string) error {
	listed := strings.Split(baseline, "\n")
	added := slices.DeleteFunc(slices.Clone(current), func(feature string) bool {
		return slices.Contains(listed, feature)
	})
	if len(added) > 0 {
		return fmt.Errorf("these were added; run make generate to promise them, or mark them with %q:\n\t%s",
			unstableMark, strings.Join(added, "\n\t"))
	}
	return nil
}

// namesOf returns the names that have the given features. The method set T.* is not a name.
func namesOf(features []string) map[string]bool {
	names := map[string]bool{}
	for _, feature := range features {
		if name, _, _ := strings.Cut(feature, " "); !strings.HasSuffix(name, ".*") {
			names[name] = true
		}
	}
	return names
}
