package arch

import (
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

var (
	// unreleasedText matches what a page may say only before the first release.
	unreleasedText = regexp.MustCompile(`go -C cmd/\w+ install|not published|(begin|end) unreleased`)
	// moduleVersion captures the version in a command or a go.mod that names one of the modules.
	moduleVersion = regexp.MustCompile(regexp.QuoteMeta(module) + "[a-z/]*[@ ](v\\d[^`\\s]*)")
)

// The suite check-install runs the commands that this test only reads.
func TestPagesOfAReleaseInstallThatRelease(t *testing.T) {
	t.Parallel()
	dir := copyPages(t)
	pages := os.DirFS(dir)
	readmeLines := strings.Count(readFile(t, pages, "README.md"), "\n")

	// The second release starts from the pages of the first.
	for _, version := range []string{"v0.98.0-rc.1", "v0.98.0"} {
		if out, err := releaseDocs(t, dir, version); err != nil {
			t.Fatalf("release %s: %v\n%s", version, err, out)
		}

		for _, page := range glob(t, pages, docPatterns...) {
			text := readFile(t, pages, page)
			for _, match := range unreleasedText.FindAllString(text, -1) {
				t.Errorf("%s of %s has %q", page, version, match)
			}
			for _, m := range moduleVersion.FindAllStringSubmatch(text, -1) {
				if m[1] != version {
					t.Errorf("%s of %s has %q", page, version, m[0])
				}
			}
		}

		install := "go install " + module + "/cmd/understudyctl@" + version
		get := "`go get " + module + "@" + version + "`"
		for page, texts := range map[string][]string{
			"README.md":          {"`" + install + "`.", get, "**Status: " + version + ".** No production use"},
			"docs/quickstart.md": {"```sh\n" + install + "\n```", get},
			"CHANGELOG.md":       {"## Unreleased\n\n## " + version + " ("},
		} {
			for _, want := range texts {
				if !strings.Contains(readFile(t, pages, page), want) {
					t.Errorf("%s of %s lacks %q", page, version, want)
				}
			}
		}

		if strings.Contains(readFile(t, pages, "docs/quickstart.md"), "checkout") {
			t.Errorf("the quickstart of %s mentions a checkout", version)
		}
		if got := strings.Count(readFile(t, pages, "README.md"), "\n"); got != readmeLines {
			t.Errorf("the README of %s has %d lines, want %d", version, got, readmeLines)
		}
	}
}

func TestReleaseFailsIfAPageLacksItsInstallCommand(t *testing.T) {
	t.Parallel()
	dir := copyPages(t)
	if err := os.WriteFile(filepath.Join(dir, "docs/quickstart.md"), []byte("Build it.\n"), 0o600); err != nil {
		t.Fatal(err)
	}

	out, err := releaseDocs(t, dir, "v0.98.0")
	if err == nil || !strings.Contains(out, "docs/quickstart.md has no line") {
		t.Errorf("got the error %v and the output %q, want a failure that names the page", err, out)
	}
}

// copyPages returns a temporary directory with the pages that a release rewrites.
func copyPages(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	root := os.DirFS("../..")

	docs, err := fs.Sub(root, "docs")
	if err != nil {
		t.Fatal(err)
	}
	if err := os.CopyFS(filepath.Join(dir, "docs"), docs); err != nil {
		t.Fatal(err)
	}

	for _, name := range []string{"README.md", "CHANGELOG.md"} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(readFile(t, root, name)), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

// releaseDocs rewrites the pages in dir for version, and returns the script's output.
func releaseDocs(t *testing.T, dir, version string) (string, error) {
	t.Helper()
	script, err := filepath.Abs("../../tools/release-docs.sh")
	if err != nil {
		t.Fatal(err)
	}

	cmd := exec.CommandContext(t.Context(), script, module, version)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	return string(out), err
}
