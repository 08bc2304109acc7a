package arch

import (
	"io/fs"
	"os"
	"path"
	"regexp"
	"strings"
	"testing"
	"testing/fstest"
)

func TestCitedMakeCommandsExist(t *testing.T) {
	t.Parallel()
	for _, v := range checkMakeCommands(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestMakeCheckDetectsUnknownCommands(t *testing.T) {
	t.Parallel()
	const header = "# Suite: Tests.\n# Duration: 1 minute\n# Needs: Go\n"
	for _, c := range []struct {
		file, text string
		reported   int
	}{
		{"README.md", "`make`, `make test suite SEEDS=1`, `make suite NAME=ui`, and make sure", 0},
		{"README.md", "```sh\nmake bench NAME=calls   # make many\n```", 0},
		{"README.md", "`make test-a`", 1},
		{"README.md", "```sh\nmake test lint\n```", 1},
		{"README.md", "`make suite NAME=\"ui cli e2e\"`", 2},
		{"README.md", "`make bench NAME=ui`", 1},
		{"a.go", "// Run make suite NAME=ui. Then make sure.", 0},
		{"a.go", "// Run make suite NAME=calls.", 1},
		{"a.go", "// Run make bench-calls.", 1},
		{"CHANGELOG.md", "`make old`", 0},
		{"UPGRADING.md", "`make old`", 0},
		{"b.suite.sh", header, 0},
		{"b.suite.sh", "# Suite: Tests.\n", 1},
		{"b.suite.sh", strings.Replace(header, "1 minute", "minutes", 1), 1},
		{"other/ui.suite.sh", header, 1},
	} {
		tree := fstest.MapFS{
			"Makefile":         {Data: []byte("test: ## a\nsuite:\nbench:\n")},
			"test/ui.suite.sh": {Data: []byte(header)},
			"bench/main.go":    {Data: []byte(`var table = []benchmark{{name: "calls"}}`)},
			c.file:             {Data: []byte(c.text)},
		}
		if got := checkMakeCommands(t, tree); len(got) != c.reported {
			t.Errorf("%s with %q: %d reported, want %d: %q", c.file, c.text, len(got), c.reported, got)
		}
	}
}

var (
	makeTarget  = regexp.MustCompile(`(?m)^([a-z-]+):`)
	suiteHeader = regexp.MustCompile(`^# Suite: .+\n# Duration: (seconds|\d+ (minute|hour)s?)\n# Needs: .+\n`)

	// markdownTargets matches the targets of a command in a code span or a code block.
	markdownTargets = regexp.MustCompile("(?m)(?:`|^)make((?: [a-z][a-z-]*)+)")
	// sourceTargets matches only targets that cannot be English, because comments have no markup.
	sourceTargets = regexp.MustCompile(`\bmake ((?:test|bench|check)-[a-z-]+)`)
	// nameArgument matches the target, and then its quoted names or its single name.
	nameArgument = regexp.MustCompile(`\bmake (suite|bench) NAME=(?:"([a-z0-9 -]+)"|([a-z0-9-]+))`)
)

// checkMakeCommands reports targets, suites and benchmarks that a page, a comment or a message
// cites but that do not exist. A name of one letter is a placeholder.
func checkMakeCommands(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	files := textFiles(t, fsys)
	suites, found := checkSuites(t, fsys, files)
	benchmarks := readFile(t, fsys, "bench/main.go")
	targets := map[string]bool{}
	for _, m := range makeTarget.FindAllStringSubmatch(readFile(t, fsys, "Makefile"), -1) {
		targets[m[1]] = true
	}

	for _, file := range files {
		text := readFile(t, fsys, file)
		cited := sourceTargets
		if path.Ext(file) == ".md" {
			cited = markdownTargets
		}
		for _, m := range cited.FindAllStringSubmatch(text, -1) {
			for _, target := range strings.Fields(m[1]) {
				if !targets[target] {
					found = append(found, file+" cites make "+target+", and there is no such target")
				}
			}
		}
		for _, m := range nameArgument.FindAllStringSubmatch(text, -1) {
			for _, name := range strings.Fields(m[2] + m[3]) {
				exists := suites[name]
				if m[1] == "bench" {
					exists = strings.Contains(benchmarks, `"`+name+`"`)
				}
				if !exists && len(name) > 1 {
					found = append(found, file+" cites make "+m[1]+" NAME="+name+", which does not exist")
				}
			}
		}
	}
	return found
}

// checkSuites returns the names of the suites among files, and reports those that tools/suite.sh
// could not list or run.
func checkSuites(t *testing.T, fsys fs.FS, files []string) (suites map[string]bool, found []string) {
	t.Helper()
	suites = map[string]bool{}
	for _, file := range files {
		name, ok := strings.CutSuffix(path.Base(file), ".suite.sh")
		if !ok {
			continue
		}
		if suites[name] {
			found = append(found, file+" has the name of another suite")
		}
		if !suiteHeader.MatchString(readFile(t, fsys, file)) {
			found = append(found, file+" lacks the header that tools/suite.sh describes")
		}
		suites[name] = true
	}
	return suites, found
}

// textFiles returns the pages, sources and scripts. It omits the changelog and the upgrade steps,
// which may cite former commands, and this file, which cites wrong ones.
func textFiles(t *testing.T, fsys fs.FS) (files []string) {
	t.Helper()
	err := fs.WalkDir(fsys, ".", func(name string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		switch name {
		case ".git", "test/compat/ui/node_modules":
			if d.IsDir() {
				return fs.SkipDir
			}
		case "CHANGELOG.md", "UPGRADING.md", "test/arch/commands_test.go":
			return nil
		}
		switch path.Ext(name) {
		case ".md", ".go", ".sh", ".mjs":
			files = append(files, name)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}
