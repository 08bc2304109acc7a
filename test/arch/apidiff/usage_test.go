package main

import (
	"go/token"
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const root = "../../../"

// userMaterial lists the files and directories from which users copy code.
var userMaterial = []string{"README.md", "docs/quickstart.md", "docs/tutorial.md", "docs/guides", "docs/operations",
	"docs/runbooks", "examples", "cmd/understudyctl/internal/scaffold/_template"}

// withoutAPI lists the names of the directories that hold no public package.
var withoutAPI = []string{".git", "bench", "cmd", "examples", "internal", "test", "testdata", "tools"}

func TestDocsAndExamplesUseOnlyStableNames(t *testing.T) {
	t.Parallel()
	m := libraryMarks(t)
	check := func(name string, _ fs.DirEntry, err error) error {
		isHandwritten := isProgramSource(name) && !strings.HasSuffix(name, ".pb.go")
		if err != nil || !isHandwritten && path.Ext(name) != ".md" {
			return err
		}

		text, err := os.ReadFile(root + name)
		for _, used := range unstableNamesIn(string(text), m) {
			t.Errorf("%s uses the unstable %s; use another name, or promise this one", name, used)
		}
		return err
	}

	for _, top := range userMaterial {
		if err := fs.WalkDir(os.DirFS(root), top, check); err != nil {
			t.Error(err)
		}
	}
}

func TestUseOfAnUnstableNameIsDetected(t *testing.T) {
	t.Parallel()
	m := libraryMarks(t)
	for text, want := range map[string]string{
		"Call `election.NewEtcdStore`.":                 "",
		"Call `election.NewEtcd`.":                      "election.NewEtcd",
		"var s record.State":                            "election/record.State",
		"See `Cluster.Crash`.":                          "understudytest.Cluster.Crash",
		"c.Network().Refuse(link)":                      "understudytest/simnet.Network.Refuse",
		"c.Network().Heal(link)":                        "",
		"r := replica.New(); r.Stats()":                 "replica.Replica.Stats",
		"replica.New(new(transport.Monitor).Stats())":   "",
		`import o "` + module + `/orderstate"`:          "orderstate",
		`import _ "` + module + `/proto/understudy/v1"`: "",

		"import \"example.com/other\"\nreplica.New(other.Stats())": "",
	} {
		if got := strings.Join(unstableNamesIn(text, m), " "); got != want {
			t.Errorf("%q: got %q, want %q", text, got, want)
		}
	}
}

// libraryMarks returns the marks of all public packages.
func libraryMarks(t *testing.T) marks {
	t.Helper()
	m := marks{}
	err := fs.WalkDir(os.DirFS(root), ".", func(dir string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil || !entry.IsDir():
			return err
		case dir == ".":
			return m.addDir(path.Base(module), root)
		case slices.Contains(withoutAPI, entry.Name()):
			return fs.SkipDir
		}
		return m.addDir(dir, root+dir)
	})
	if err != nil {
		t.Fatal(err)
	}
	return m
}

var (
	selectorChain = regexp.MustCompile(`\w*(\.\w+)+`)
	libraryImport = regexp.MustCompile(`(_ )?"` + regexp.QuoteMeta(module) + `/([\w/]+)"`)
)

// selectorsIn returns a set with "x.Y", "x." and ".Y" for each x.Y or x().Y in text.
func selectorsIn(text string) map[string]bool {
	selectors := map[string]bool{}
	for _, chain := range selectorChain.FindAllString(strings.ReplaceAll(text, "()", ""), -1) {
		words := strings.Split(chain, ".")
		for i, selected := range words[1:] {
			if token.IsExported(selected) {
				selectors[words[i]+"."+selected] = true
				selectors[words[i]+"."] = true
				selectors["."+selected] = true
			}
		}
	}
	return selectors
}

// unstableNamesIn returns the unstable names that text uses, sorted. Prose has no types, so it
// takes x.M for a marked field or method if text uses the package of M, and no package that text
// uses has a stable M.
func unstableNamesIn(text string, m marks) (used []string) {
	for _, match := range libraryImport.FindAllStringSubmatch(text, -1) {
		if isBlank := match[1] != ""; !isBlank && m.isUnstable(match[2]) {
			used = append(used, match[2])
		}
	}

	selectors := selectorsIn(withoutForeignNames(text))
	hasStableMeaning := map[string]bool{} // by ".M"
	var candidates []string
	for name, isMarked := range m {
		if !selectors[path.Ext(name)] {
			continue
		}

		// The package in proto/understudy/v1 is named understudyv1.
		parts := strings.Split(path.Base(strings.Replace(name, "/v1.", "v1.", 1)), ".")
		if !token.IsExported(parts[1]) {
			continue
		}
		usesPackage := selectors[parts[0]+"."]
		isQualified := selectors[strings.Join(parts[len(parts)-2:], ".")]
		isMember := len(parts) == 3

		switch {
		case !m.isUnstable(name):
			if usesPackage {
				hasStableMeaning[path.Ext(name)] = true
			}
		case isMember && !isMarked:
			// Its type is unstable, so only another unstable name can provide such a value.
		case isQualified:
			used = append(used, name)
		case isMember && usesPackage:
			candidates = append(candidates, name)
		}
	}

	for _, name := range candidates {
		if !hasStableMeaning[path.Ext(name)] {
			used = append(used, name)
		}
	}
	slices.Sort(used)
	return used
}

var anyImport = regexp.MustCompile(`(?m)^(?:import |\t)"([\w./-]+)"$`)

// withoutForeignNames removes the names that text takes from the packages of other modules.
func withoutForeignNames(text string) string {
	for _, match := range anyImport.FindAllStringSubmatch(text, -1) {
		if !strings.HasPrefix(match[1], module) {
			qualified := regexp.MustCompile(`(^|[^\w.])` + regexp.QuoteMeta(path.Base(match[1])) + `\.\w+`)
			text = qualified.ReplaceAllString(text, "${1}")
		}
	}
	return text
}
