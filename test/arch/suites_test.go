package arch

import (
	"fmt"
	"io/fs"
	"os"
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
