package arch

import (
	"fmt"
	"io/fs"
	"os"
	"regexp"
	"strings"
	"testing"
	"testing/fstest"
)

func TestSuitesImportOnlyTheHarness(t *testing.T) {
	t.Parallel()
	for _, v := range checkSuiteImports(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestSuiteCheckDetectsImportsOfOtherSuites(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		from, to string
		found    int
	}{
		{"test/system/quota", "test/harness/cluster", 0},
		{"test/system/chaos/cmd/chaos", "test/system/chaos", 0},
		{"test/model/mutants", "test/model/modelcheck", 0},
		{"test/system/quota", "test/system/chaos", 1},
		{"test/compat/clients", "test/sim/stock", 1},
		{"test/harness/cluster", "test/system/chaos", 1},
		{"bench", "test/system/chaos", 1},
	} {
		source := fmt.Sprintf("package x\nimport _ %q\n", module+"/"+c.to)
		if got := checkSuiteImports(t, fstest.MapFS{c.from + "/a.go": {Data: []byte(source)}}); len(got) != c.found {
			t.Errorf("%s imports %s: %q, want %d", c.from, c.to, got, c.found)
		}
	}
}

// A suite that no workflow runs stops working unnoticed, and the claims that rest on it with it.
func TestEverySuiteDeclaresWhenItRuns(t *testing.T) {
	t.Parallel()
	for _, v := range checkSchedules(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestScheduleCheckDetectsSuitesThatNeverRun(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		line, readme string
		found        int
	}{
		{"# Runs: weekly", "make suite NAME=a", 0},
		{"# Runs: manual, because it needs a cluster", "", 0},
		{"# Runs: manual, because it needs a cluster", "make suite NAME=a", 1},
		{"# Runs: manual", "", 1},
		{"# Runs: monthly", "", 1},
		{"# Runs: ci", "", 1}, // nothing calls it
		{"", "", 1},
	} {
		fsys := fstest.MapFS{"README.md": {Data: []byte(c.readme)}, "Makefile": {}, ".ci/run": {},
			"x/a.suite.sh": {Data: []byte("# Suite: A.\n# Duration: seconds\n# Needs: Go\n" + c.line + "\n")}}
		if got := checkSchedules(t, fsys); len(got) != c.found {
			t.Errorf("header %q, README %q: %q, want %d", c.line, c.readme, got, c.found)
		}
	}
}

// runsLine matches the header of a suite, which tools/suite.sh describes.
var runsLine = regexp.MustCompile(`^(?:.*\n){3}# Runs: (ci|nightly|weekly|manual, because .+)\n`)

// checkSchedules reports each suite that does not declare when it runs, or does not run then.
func checkSchedules(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	read := func(name string) string {
		data, err := fs.ReadFile(fsys, name)
		if err != nil {
			t.Fatal(err)
		}
		return string(data)
	}
	readme := read("README.md")
	ci := read(".ci/run") + read("Makefile")

	err := fs.WalkDir(fsys, ".", func(file string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		name, isSuite := strings.CutSuffix(entry.Name(), ".suite.sh")
		if !isSuite {
			return nil
		}

		call := regexp.MustCompile(`(make suite NAME=|suite\.sh ([\w-]+ )*)` + name + `(\s|$)`)
		switch runs := runsLine.FindStringSubmatch(read(file)); {
		case runs == nil:
			found = append(found, file+` lacks its fourth line, "# Runs: WHEN"; see tools/suite.sh`)
		case runs[1] == "ci" && !call.MatchString(ci):
			found = append(found, file+" is declared to run in CI, but neither .ci/run nor the Makefile calls it")
		case strings.HasPrefix(runs[1], "manual") && call.MatchString(readme):
			found = append(found, file+" supports a claim of the README, so a workflow must run it")
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return found
}

// checkSuiteImports reports each import of a suite's package from outside that suite. Shared code
// belongs in test/harness, so that a suite can be read, changed or deleted alone.
func checkSuiteImports(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	for _, f := range parse(t, fsys, true) {
		for _, spec := range f.syntax.Imports {
			dir, ok := strings.CutPrefix(strings.Trim(spec.Path.Value, `"`), module+"/")
			if ok && under(dir, "test") && !under(dir, "test/harness") && !under(f.dir, suiteOf(dir)) {
				found = append(found, fmt.Sprintf("%s imports %s; move the shared code to test/harness", f.name, dir))
			}
		}
	}
	return found
}

// suiteOf returns the directory of the suite that contains dir. The commands in test/model all run
// the same model checker, so they count as one suite.
func suiteOf(dir string) string {
	if under(dir, "test/model") {
		return "test/model"
	}
	parts := strings.Split(dir, "/")
	return strings.Join(parts[:min(3, len(parts))], "/")
}
