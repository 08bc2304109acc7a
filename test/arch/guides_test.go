package arch

import (
	"fmt"
	"io/fs"
	"os"
	"strings"
	"testing"
	"testing/fstest"
)

// maxLeadWords is the number of words that may precede a guide's first code block.
const maxLeadWords = 120

func TestGuidesBeginWithCode(t *testing.T) {
	t.Parallel()
	for _, v := range checkGuides(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestGuideCheckDetectsLateCode(t *testing.T) {
	t.Parallel()
	const good = "# Title\n\n```go\nfunc f()\n```\n"
	for text, reported := range map[string]int{
		good: 0,
		strings.Repeat("word ", maxLeadWords) + good: 1,
		"# No code\n": 1,
	} {
		tree := fstest.MapFS{"docs/guides/a.md": {Data: []byte(text)}}
		if got := checkGuides(t, tree); len(got) != reported {
			t.Errorf("%q: %d reported, want %d: %q", text, len(got), reported, got)
		}
	}
}

// checkGuides reports the guides that do not begin with code.
func checkGuides(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	for _, page := range glob(t, fsys, "docs/guides/*.md") {
		text := link.ReplaceAllString(readFile(t, fsys, page), "]")
		lead, _, hasCode := strings.Cut(text, "```")
		beginsWithCode := hasCode && len(strings.Fields(lead)) <= maxLeadWords
		if !beginsWithCode {
			found = append(found, fmt.Sprintf("%s has no code within its first %d words", page, maxLeadWords))
		}
	}
	return found
}
