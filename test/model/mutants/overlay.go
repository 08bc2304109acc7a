//go:build mutants

package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// A patch is a mutant that leaves no trace in the library's source. All patches are compiled into
// one binary with the go command's -overlay flag, and UNDERSTUDY_WITHOUT selects the active one.
type patch struct {
	rule      string
	pkg, test string // the test that must fail; pkg is relative to the repository
	edits     []edit
}

// An edit inserts code before the only occurrence of an anchor. In the code, MUTANT is true if the
// patch is active.
type edit struct{ file, anchor, code string }

// root is the repository, relative to the test module.
const root = ".."

const switchSource = `%s
import "os"
var activeMutant = os.Getenv("UNDERSTUDY_WITHOUT")
`

var packageClause = regexp.MustCompile(`(?m)^package \w+$`)

// patchedSources returns the content of each changed or added file.
func patchedSources() (map[string]string, error) {
	sources := map[string]string{}
	var stale []error
	for _, p := range patches {
		for _, e := range p.edits {
			if sources[e.file] == "" {
				b, err := os.ReadFile(filepath.Join(root, e.file))
				if err != nil {
					return nil, err
				}
				dir := filepath.Dir(e.file)
				sources[e.file] = string(b)
				sources[filepath.Join(dir, "active_mutant.go")] = fmt.Sprintf(switchSource, packageClause.Find(b))
			}
			if n := strings.Count(sources[e.file], e.anchor); n != 1 {
				stale = append(stale, fmt.Errorf("%s: %s contains %q %d times, want once", p.rule, e.file, e.anchor, n))
				continue
			}
			code := strings.ReplaceAll(e.code, "MUTANT", fmt.Sprintf("(activeMutant == %q)", p.rule))
			sources[e.file] = strings.Replace(sources[e.file], e.anchor, code+"\n"+e.anchor, 1)
		}
	}
	return sources, errors.Join(stale...)
}

// writeOverlay writes the patched sources to dir, and returns the argument of -overlay.
func writeOverlay(dir string) (string, error) {
	sources, err := patchedSources()
	if err != nil {
		return "", err
	}
	replace := map[string]string{}
	for file, source := range sources {
		patched := filepath.Join(dir, strings.ReplaceAll(file, "/", "-"))
		if err := os.WriteFile(patched, []byte(source), 0o666); err != nil {
			return "", err
		}
		replace[filepath.Join(root, file)] = patched
	}
	b, err := json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		return "", err
	}
	overlay := filepath.Join(dir, "overlay.json")
	return overlay, os.WriteFile(overlay, b, 0o666)
}

// checkAnchors returns an error unless every patch applies and compiles. It runs no test.
func checkAnchors() error {
	dir, err := os.MkdirTemp("", "understudy-mutants-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)

	overlay, err := writeOverlay(dir)
	if err != nil {
		return err
	}

	// An anchor can survive the renaming of a variable that the inserted code uses.
	build := exec.Command("go", "build", "-gcflags=-N -l -dwarf=false", "-overlay", overlay)
	for _, p := range patches {
		for _, e := range p.edits {
			build.Args = append(build.Args, path.Join("github.com/understudy-rpc/understudy", path.Dir(e.file)))
		}
	}
	if out, err := build.CombinedOutput(); err != nil {
		return fmt.Errorf("build the patched packages: %w\n%s", err, out)
	}
	return nil
}

// checkPatches tests the patches whose rules contain words, and counts those that were not caught.
func checkPatches(words string, trace bool) (missed int, err error) {
	selected := slices.DeleteFunc(slices.Clone(patches), func(p patch) bool { return !strings.Contains(p.rule, words) })
	if len(selected) == 0 {
		return 0, nil
	}
	dir, err := os.MkdirTemp("", "understudy-mutants-")
	if err != nil {
		return 0, err
	}
	defer os.RemoveAll(dir)
	overlay, err := writeOverlay(dir)
	if err != nil {
		return 0, err
	}
	build := exec.Command("go", "test", "-c", "-vet=off", "-overlay", overlay, "-o", dir+"/")
	for _, p := range selected {
		build.Args = append(build.Args, "github.com/understudy-rpc/understudy/"+p.pkg)
	}
	if out, err := build.CombinedOutput(); err != nil {
		return 0, fmt.Errorf("build the patched tests: %w\n%s", err, out)
	}
	for _, p := range selected {
		if !p.isCaught(dir, trace) {
			missed++
		}
	}
	return missed, nil
}

// testFlags has additional flags for the tests of some patches, by rule.
var testFlags = map[string][]string{}

// passed has the tests that have passed without a mutant. Several patches may share a test.
var passed = map[string]bool{}

// failedSeed matches the report of a suite that generates its cases.
var failedSeed = regexp.MustCompile(`(?m)^seed \d+`)

// isCaught reports whether the test, whose binary is in dir, fails only while p is active.
func (p patch) isCaught(dir string, trace bool) bool {
	caught, verdict, out := p.check(dir)
	fmt.Printf("%-80s %s %s\n", p.rule, p.test, verdict)
	if trace || !caught {
		fmt.Printf("%.1000s\n", out)
	}
	return caught
}

func (p patch) check(dir string) (caught bool, verdict string, out []byte) {
	test := fmt.Sprint(p.pkg, p.test, testFlags[p.rule])
	if !passed[test] {
		if out, err := p.run(dir, ""); err != nil {
			return false, "FAILS WITHOUT THE MUTANT", out
		}
		passed[test] = true
	}
	out, _ = p.run(dir, p.rule)
	if !strings.Contains(string(out), "--- FAIL: ") {
		return false, "NOT CAUGHT", out
	}
	if seed := failedSeed.Find(out); seed != nil {
		return true, "fails at " + string(seed), out
	}
	return true, "fails", out
}

// run runs p's test while the given rule, if any, is disabled.
func (p patch) run(dir, rule string) ([]byte, error) {
	c := exec.Command(filepath.Join(dir, filepath.Base(p.pkg)+".test"), "-test.timeout=3m", "-test.run="+p.test)
	c.Args = append(c.Args, testFlags[p.rule]...)
	c.Dir = filepath.Join(root, p.pkg) // for its testdata
	c.Env = append(os.Environ(), "UNDERSTUDY_WITHOUT="+rule)
	return c.CombinedOutput()
}
