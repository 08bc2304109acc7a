package arch

import (
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

// go test succeeds if -run matches nothing, so renaming or moving a test could disable a suite.
func TestScriptsSelectExistingTests(t *testing.T) {
	t.Parallel()
	for _, v := range checkTestPatterns(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestPatternCheckDetectsMissingTests(t *testing.T) {
	t.Parallel()
	for script, want := range map[string]int{
		"go test -run '^TestOne$' ./a":   0,
		"go test -run 'One|Two' ./a":     1,
		"go test -run '^TestOn$' ./a":    1,
		"go test -run TestOne ./b":       1,
		"./a/test -test.run Two":         1,
		"./a/run.sh 'TestOne|TestOther'": 1,
	} {
		tree := fstest.MapFS{
			"Makefile":    {},
			".ci/run":     {Data: []byte(script)},
			"a/a_test.go": {Data: []byte("package a\nfunc TestOne()")},
		}
		if got := checkTestPatterns(t, tree); len(got) != want {
			t.Errorf("%s: %q, want %d reports", script, got, want)
		}
	}
}

var (
	// testPattern matches the literal argument of -run, or else the name of a test.
	testPattern  = regexp.MustCompile(`[-.]run[ =]'?(\^?\w[\w|^$]*)|\b(Test[A-Z]\w*)`)
	testFunction = regexp.MustCompile(`(?m)^func (Test\w+)`)
)

// checkTestPatterns reports each alternative of a script's patterns that matches no test in the
// directories that the script mentions or is in.
func checkTestPatterns(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	scripts := []string{"Makefile", ".ci/run"}
	testsByDir := map[string][]string{}
	for _, file := range textFiles(t, fsys) {
		switch {
		case strings.HasSuffix(file, ".suite.sh"):
			scripts = append(scripts, file)
		case strings.HasSuffix(file, "_test.go"):
			for _, m := range testFunction.FindAllStringSubmatch(readFile(t, fsys, file), -1) {
				testsByDir[path.Dir(file)] = append(testsByDir[path.Dir(file)], m[1])
			}
		}
	}

	for _, script := range scripts {
		text := readFile(t, fsys, script)
		var tests []string
		for dir, names := range testsByDir {
			if dir == path.Dir(script) || strings.Contains(text, "/"+path.Base(dir)) {
				tests = append(tests, names...)
			}
		}

		for _, m := range testPattern.FindAllStringSubmatch(text, -1) {
			for pattern := range strings.SplitSeq(m[1]+m[2], "|") {
				if !slices.ContainsFunc(tests, regexp.MustCompile(pattern).MatchString) {
					found = append(found, script+" selects "+pattern+", which matches no test")
				}
			}
		}
	}
	return found
}
