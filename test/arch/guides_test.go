package arch

import (
	"fmt"
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

// maxLeadWords is the number of words that may precede a guide's first code block.
const maxLeadWords = 120

// lastSection is the heading under which a guide lists the exceptions that its reader can act on.
const lastSection = "\n## Limits\n"

// offPath lists what does not belong in a guide, because most users need only tables, server.Main
// and the default level.
var offPath = []struct {
	pattern *regexp.Regexp
	remedy  string
	except  []string // the guides on that subject
}{
	{
		regexp.MustCompile(`(?i)\b(with|without|no)\s+tables\b|Snapshotter|replica\.(State|RegisterTimers)\b`),
		"assume tables, and describe the difference in snapshots.md",
		[]string{"snapshots.md", "existing-services.md", "move-from-raft.md"},
	},
	{
		regexp.MustCompile("replica\\.New\\b|[Ww]ithout\\s+`server\\.Main`"),
		"assume server.Main, and describe the difference in operations/checklist.md",
		[]string{"server.md"},
	},
	{
		regexp.MustCompile(`\b(Stable|Reflected|Direct)\b|Level\b|(?i:[\s\[]level\b|fan-?out|\brelay|\bepoch)`),
		"levels, fan-out, the relay and epochs belong in docs/concepts",
		nil,
	},
	{
		regexp.MustCompile("`Test[A-Z]\\w*`|make\\s+(suite|bench)\\b"),
		"link the claim to its test in internals/verification.md",
		nil,
	},
	{
		regexp.MustCompile(`\d\s+(ms\b|µs|%)|\b(half|quarters?|eighths?)\s+of\b|\b\d/\d+\b`),
		"put a limit in reference/limits-and-timeouts.md, and other constants in docs/internals",
		nil,
	},
}

func TestGuidesTeachOnePath(t *testing.T) {
	t.Parallel()
	for _, v := range checkGuides(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestGuideCheckDetectsOtherPaths(t *testing.T) {
	t.Parallel()
	const good = "# Title\n\n```go\nfunc TestX(t *testing.T)\n```\n\n" +
		"`-log-level`, [more](../concepts/levels.md), 30 s.\n" + lastSection
	for _, c := range []struct {
		page, text string
		reported   int
	}{
		{"a.md", good, 0},
		{"a.md", good + "Without\ntables, nothing rolls back.", 1},
		{"snapshots.md", good + "Without tables, nothing rolls back.", 0},
		{"a.md", good + "Call `replica.New`.", 1},
		{"a.md", good + "At `Stable`, or at any level.", 2},
		{"a.md", good + "The primary relays it in a new epoch.", 2},
		{"a.md", good + "It holds (`TestItHolds`).", 1},
		{"a.md", good + "It keeps a quarter of the memory for 50 ms.", 2},
		{"a.md", strings.Repeat("word ", maxLeadWords) + good, 1},
		{"a.md", "# No code\n" + lastSection, 1},
		{"a.md", strings.TrimSuffix(good, lastSection), 1},
		{"a.md", good + "\n## Check\n", 1},
		{"a.md", good + "\n### Codecs\n", 0},
	} {
		tree := fstest.MapFS{"docs/guides/" + c.page: {Data: []byte(c.text)}}
		if got := checkGuides(t, tree); len(got) != c.reported {
			t.Errorf("%s with %q: %d reported, want %d: %q", c.page, c.text, len(got), c.reported, got)
		}
	}
}

// checkGuides reports guides that do not begin with code, do not end with their limits, or mention
// what offPath lists.
func checkGuides(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	for _, page := range glob(t, fsys, "docs/guides/*.md") {
		text := link.ReplaceAllString(readFile(t, fsys, page), "]")
		lead, _, hasCode := strings.Cut(text, "```")
		beginsWithCode := hasCode && len(strings.Fields(lead)) <= maxLeadWords
		if !beginsWithCode {
			found = append(found, fmt.Sprintf("%s has no code within its first %d words", page, maxLeadWords))
		}

		_, limits, hasLimits := strings.Cut(text, lastSection)
		if !hasLimits || strings.Contains(limits, "\n## ") {
			found = append(found, fmt.Sprintf("%s does not end with %q", page, strings.TrimSpace(lastSection)))
		}

		for _, rule := range offPath {
			if slices.Contains(rule.except, path.Base(page)) {
				continue
			}
			for _, match := range rule.pattern.FindAllString(text, -1) {
				found = append(found, fmt.Sprintf("%s has %q; %s", page, match, rule.remedy))
			}
		}
	}
	return found
}
