package arch

import (
	"fmt"
	"go/ast"
	"go/token"
	"io/fs"
	"maps"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/fstest"
	"time"
)

// The pages that define rules, terms and timeouts.
const (
	protocolPage = "docs/internals/replication.md"
	glossaryPage = "docs/concepts/glossary.md"
	timeoutsPage = "docs/reference/limits.md"
)

// rulePages lists the pages that define rules: protocolPage, and those that it lists.
var rulePages = []string{
	protocolPage, "docs/internals/failover.md", "docs/internals/execution.md", "docs/internals/recovery.md",
	"docs/internals/side-effects.md", "docs/internals/streams.md", "docs/internals/timers.md",
	"docs/internals/shards.md", "docs/internals/load.md",
}

// terms lists the project's terms, which the glossary must define.
var terms = []string{
	"attached", "backup", "checkpoint", "detached", "donor", "epoch", "group", "handover", "in-sync",
	"incarnation", "joiner", "journal", "level", "null message", "order number", "primary", "primary lease",
	"quarantine", "reflect", "relay", "replica", "required set", "run", "seal", "session", "snapshot", "stable",
	"takeover", "turn",
}

func TestCitedRulesAndTermsAreDefined(t *testing.T) {
	t.Parallel()
	for _, v := range checkDefinitions(t, os.DirFS("../.."), terms) {
		t.Error(v)
	}
}

func TestDefinitionCheckDetectsUndefinedCitations(t *testing.T) {
	t.Parallel()
	const code = "package replica\n// f is R1b, R12.3 and I5: the gate.\nfunc f() { panic(\"R4\") }\nvar R99 int\n"
	const page = "<a id=\"r1b\"></a> <a id=\"r12-3\"></a> <a id=\"i5\"></a> <a id=\"r4\"></a> fencing\n| gate |"
	for _, c := range []struct {
		name, code, page string
		terms            []string
		reported         int
	}{
		{"everything is defined", code, page, []string{"gate"}, 0},
		{"undefined rule in a comment", code, strings.ReplaceAll(page, "r12-3", "r12"), []string{"gate"}, 1},
		{"undefined rule in a string", code, strings.ReplaceAll(page, `"r4"`, `"r5"`), []string{"gate"}, 1},
		{"defined rule name", code + "// See the fencing rule.\n", page, nil, 0},
		{"undefined rule name", code + "// See the log\n// selection rule.\n", page, nil, 1},
		{"undefined invariant", code, strings.ReplaceAll(page, "i5", "i6"), []string{"gate"}, 1},
		{"undefined streaming rule", code + "// By S12; S1 is a replica.\n", page, []string{"gate"}, 1},
		{"undefined term", code, strings.ReplaceAll(page, "gate", "door"), []string{"gate"}, 1},
		{"unused term", code, page + "\n| door |", []string{"gate", "door"}, 1},
		{"reference to an external design note", code + "// See section 9 of the design.\n", page, []string{"gate"}, 1},
		{"undefined rule in a document", code, page + " R13", []string{"gate"}, 1},
	} {
		tree := fstest.MapFS{"replica/a.go": {Data: []byte(c.code)}, protocolPage: {Data: []byte(c.page)},
			glossaryPage: {Data: []byte(ruleNumber.ReplaceAllString(c.page, ""))}}
		if got := checkDefinitions(t, tree, c.terms); len(got) != c.reported {
			t.Errorf("%s: %d reported, want %d: %q", c.name, len(got), c.reported, got)
		}
	}
}

var (
	// S1 to S4 are excluded: they name replicas in examples and local invariants in orderstate.
	ruleNumber = regexp.MustCompile(`\b(?:R\d{1,2}(?:\.\d)?b?|[IND]\d|S(?:[5-9]|[12]\d))\b`)
	ruleName   = regexp.MustCompile(`\b[Tt]he ((?:[a-z-]+ ){0,2}[a-z-]+) rule\b`)
	// notRuleName matches ordinary phrases such as "the disabled rule".
	notRuleName = regexp.MustCompile(`\b(a|the|same|disabled)\b`)
	designNote  = regexp.MustCompile(`section \d+ of the design`)
)

// checkDefinitions reports cited rules that the protocol pages lack, and terms that are unused or
// missing from the glossary.
func checkDefinitions(t *testing.T, fsys fs.FS, terms []string) (found []string) {
	t.Helper()
	defined := map[string]bool{}
	protocol := ""
	for _, page := range glob(t, fsys, rulePages...) {
		maps.Copy(defined, anchors(t, fsys, page))
		protocol += strings.ToLower(readFile(t, fsys, page))
	}
	glossary := readFile(t, fsys, glossaryPage)
	anchorOf := func(cited string) string {
		return strings.NewReplacer(".", "-", " ", "-").Replace(strings.ToLower(cited))
	}
	check := func(name, text string) {
		for _, r := range ruleNumber.FindAllString(text, -1) {
			if report := protocolPage + " does not define " + r + ", which " + name + " cites"; !defined[anchorOf(r)] &&
				!slices.Contains(found, report) {
				found = append(found, report)
			}
		}
		for _, s := range designNote.FindAllString(text, -1) {
			found = append(found, name+" cites "+s+", which is not in the repository")
		}
	}
	var all strings.Builder
	for _, f := range parse(t, fsys, true) {
		if f.dir != "test/arch" {
			content := commentsAndStrings(f)
			check(f.name, content)
			all.WriteString(content)
			for _, m := range ruleName.FindAllStringSubmatch(strings.Join(strings.Fields(content), " "), -1) {
				if !strings.Contains(protocol, m[1]) && !notRuleName.MatchString(m[1]) {
					found = append(found, protocolPage+" does not define "+m[0]+", which "+f.name+" cites")
				}
			}
		}
	}
	for _, doc := range glob(t, fsys, docPatterns...) {
		check(doc, readFile(t, fsys, doc))
	}
	for _, term := range terms {
		if !regexp.MustCompile(`(?im)^\|[^|]*\b` + term + `\b|\*` + term + `s?\*`).MatchString(glossary) {
			found = append(found, glossaryPage+" does not define "+term)
		}
		if !strings.Contains(all.String(), term) {
			found = append(found, "the code no longer uses the term "+term+"; remove it from the list")
		}
	}
	return found
}

func TestPackagesDefineEachTermOnce(t *testing.T) {
	t.Parallel()
	for _, v := range checkRepeatedDefinitions(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestRepetitionCheckDetectsSecondDefinitions(t *testing.T) {
	t.Parallel()
	const first = "// Terms:\n//   - A ticket is the logged number of a call.\npackage x\n"
	for _, c := range []struct {
		file, comment string
		reported      int
	}{
		{"x/b.go", "f logs a ticket. A ticket is open until the call ends.", 0},
		{"x/b.go", "f logs it. A ticket\n// is a number.", 1},
		{"x/b.go", "The ticket is the call's number.", 1},
		{"x/b.go", "The result is a number. The result is a name.", 0},
		{"x/b_test.go", "A ticket is a number.", 0},
		{"y/b.go", "A ticket is a number.", 0},
	} {
		tree := fstest.MapFS{"x/a.go": {Data: []byte(first)}, c.file: {Data: []byte("package x\n// " + c.comment)}}
		if got := checkRepeatedDefinitions(t, tree); len(got) != c.reported {
			t.Errorf("%q in %s: %q, want %d", c.comment, c.file, got, c.reported)
		}
	}
}

// definition matches a sentence such as "A ticket is the ...". A term has one or two words.
var definition = regexp.MustCompile(`(\bAn?|- The|\bThe) ([a-z-]{3,}(?: [a-z-]{3,})?) is (?:an?|the|one|what) `)

// checkRepeatedDefinitions reports the terms that the comments of a shipped package define more
// than once, because such definitions drift apart. It recognizes only the usual wording.
func checkRepeatedDefinitions(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	type term struct{ dir, name string }
	definedAt := map[term][]string{}
	isTerm := map[term]bool{}

	for _, f := range parse(t, fsys, true) {
		if !isShipped(f.name) || ast.IsGenerated(f.syntax) {
			continue
		}
		for _, group := range f.syntax.Comments {
			text := strings.Join(strings.Fields(group.Text()), " ")
			for _, m := range definition.FindAllStringSubmatch(text, -1) {
				key := term{f.dir, m[2]}
				definedAt[key] = append(definedAt[key], fmt.Sprintf("%s:%d", f.name, f.set.Position(group.Pos()).Line))

				// Outside a list of terms, "The default is a ..." only describes a value.
				isTerm[key] = isTerm[key] || m[1] != "The"
			}
		}
	}

	for key, places := range definedAt {
		if isTerm[key] && len(places) > 1 {
			found = append(found, fmt.Sprintf("%q is defined at %s; keep one definition", key.name, list(places)))
		}
	}
	slices.Sort(found)
	return found
}

func TestDocumentedTimeoutsMatchCode(t *testing.T) {
	t.Parallel()
	for _, v := range checkTimeouts(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestTimeoutCheckDetectsChangedConstants(t *testing.T) {
	t.Parallel()
	const page = "## Timeouts\n\n| `a` | x | 1 s |\n| `b` | y | 250 ms |\n"
	for code, reported := range map[string]int{
		"const (\n\ta = time.Second\n\tb = a / 4\n)\n":             0,
		"const (\n\ta = 2 * time.Second\n\tb = time.Second/4\n)\n": 1,
		"const a = 10 * 100 * time.Millisecond\n":                  1,
	} {
		tree := fstest.MapFS{timeoutsPage: {Data: []byte(page)},
			"replica/a.go": {Data: []byte("package replica\n" + code)}}
		if got := checkTimeouts(t, tree); len(got) != reported {
			t.Errorf("%q: %d reported, want %d: %q", code, len(got), reported, got)
		}
	}
}

var timeoutRow = regexp.MustCompile("(?m)^\\| `(\\w+)` \\|.*\\| (\\d+) (ms|s) \\|$")

// checkTimeouts reports documented timeouts whose constant is missing or has another value.
func checkTimeouts(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	b, err := fs.ReadFile(fsys, timeoutsPage)
	if err != nil {
		t.Fatal(err)
	}
	constants := map[string]map[string]ast.Expr{} // by directory and name
	for _, f := range parse(t, fsys, true) {
		if f.test || under(f.dir, "test") || under(f.dir, "bench") || under(f.dir, "examples") {
			continue
		}
		for _, d := range f.syntax.Decls {
			decl, ok := d.(*ast.GenDecl)
			if !ok || decl.Tok != token.CONST {
				continue
			}
			if constants[f.dir] == nil {
				constants[f.dir] = map[string]ast.Expr{}
			}
			for _, s := range decl.Specs {
				for i, value := range s.(*ast.ValueSpec).Values {
					constants[f.dir][s.(*ast.ValueSpec).Names[i].Name] = value
				}
			}
		}
	}
	_, times, _ := strings.Cut(string(b), "## Timeouts\n")
	if !timeoutRow.MatchString(times) {
		t.Fatalf("%s lists no timeouts", timeoutsPage)
	}
	for _, m := range timeoutRow.FindAllStringSubmatch(times, -1) {
		listed, err := time.ParseDuration(m[2] + m[3])
		if err != nil {
			t.Fatal(err)
		}
		exists := false
		for _, named := range constants {
			exists = exists || evalDuration(named[m[1]], named) == listed
		}
		if !exists {
			found = append(found,
				fmt.Sprintf("%s lists %s = %v, but no such constant exists", timeoutsPage, m[1], listed))
		}
	}
	return found
}

// evalDuration evaluates a constant duration expression. It returns 0 for unsupported syntax.
func evalDuration(value ast.Expr, constants map[string]ast.Expr) time.Duration {
	switch e := value.(type) {
	case *ast.BasicLit:
		n, _ := strconv.ParseInt(e.Value, 0, 64)
		return time.Duration(n)
	case *ast.Ident:
		return evalDuration(constants[e.Name], constants)
	case *ast.SelectorExpr:
		return map[string]time.Duration{"Second": time.Second, "Millisecond": time.Millisecond}[e.Sel.Name]
	case *ast.BinaryExpr:
		x := evalDuration(e.X, constants)
		y := evalDuration(e.Y, constants)
		switch {
		case e.Op == token.MUL:
			return x * y
		case e.Op == token.QUO && y != 0:
			return x / y
		}
	}
	return 0
}

// commentsAndStrings returns the comments of f and, unless f is generated, its string literals.
func commentsAndStrings(f file) string {
	var b strings.Builder
	for _, group := range f.syntax.Comments {
		b.WriteString(group.Text() + "\n")
	}
	if !ast.IsGenerated(f.syntax) {
		ast.Inspect(f.syntax, func(n ast.Node) bool {
			if lit, ok := n.(*ast.BasicLit); ok && lit.Kind == token.STRING {
				b.WriteString(lit.Value + "\n")
			}
			return true
		})
	}
	return b.String()
}
