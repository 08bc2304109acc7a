package arch

import (
	"go/ast"
	"go/token"
	"go/types"
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/fstest"
)

// The pages that list log messages and errors.
const logPage, errorPage = "docs/reference/log-messages.md", "docs/reference/errors.md"

// messageDirs lists the directories whose log messages and errors reach users.
var messageDirs = []string{"election/kubernetes", "election/record",
	"election", "internal/storeguard", "internal/turn", "internal/client", "transport",
	"transport/internal/route", "replica", "replica/internal/core/executor", "replica/internal/core/member",
	"replica/internal/rules/lifecycle", "internal/schema",
	"replica/internal/node", "replica/internal/core/frontend", "internal/tables", "internal/method", "internal/slot",
	"internal/inspect", "internal/live",
	"replica/internal/nested", "replica/internal/forward", "replica/internal/state/idempotency", "interceptor",
	"replica/internal/peerauth", "replica/internal/rules/membership", "replica/internal/waiters",
	"replica/internal/state/replies", "replica/internal/timers", "replica/internal/transfer",
	"replica/internal/rules/verify", "replica/internal/admission", "replica/internal/locks", "replica/internal/quota",
	"replica/internal/task/fire", "replica/internal/task/migrate", "replica/internal/task/move",
	"replica/internal/task/deadletter", "replica/internal/admin"}

func TestErrorsAndWarningsAreDocumented(t *testing.T) {
	t.Parallel()
	for _, v := range checkMessages(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestMessageCheckDetectsMissingAndObsoleteRows(t *testing.T) {
	t.Parallel()
	const code = `package replica
var errLate = errors.New("replica: it is late")
func f(in *incarnation, level slog.Level, why error) error {
	in.log.Warn("a line", "error", why)
	in.log.Log(ctx, level, "another line")
	in.log.Error(errLate.Error())
	in.log.Info("chat")
	in.logThrottled(slog.LevelInfo, "a rare chat")
	in.logThrottled(slog.LevelWarn, "a rare line")
	in.log.RateLimited(now, slog.LevelInfo, "another rare chat")
	in.log.RateLimited(now, slog.LevelWarn, "another rare line")
	status.Errorf(codes.Internal, "understudy: %s was late %v: do this", why, why)
	return fmt.Errorf("replica: %s: %w", x, why)
}
`
	const good = "## Log lines\n\n| `a line`, `another line`, `a rare line`, `another rare line` | x |\n" +
		"| `it is late` | y |\n\n" +
		"## Errors\n\n| `was late` | z |\n| `it is late` | y |\n"
	for _, c := range []struct {
		code, doc string
		reported  int
	}{
		{code, good, 0},
		{code, strings.ReplaceAll(good, "`another line`", ""), 1},
		{code, strings.ReplaceAll(good, "`a rare line`", ""), 1},
		{code, strings.ReplaceAll(good, "`another rare line`", ""), 1},
		{code, strings.Replace(good, "| `it is late` | y |\n\n", "\n", 1), 1},
		{code, strings.ReplaceAll(good, "`was late`", "was late"), 1},
		{code, strings.ReplaceAll(good, "`was late`", "`was late`, `is late`"), 1},
		{code, strings.ReplaceAll(good, "`a line`", "`a line`, `line`"), 1},
		{strings.Replace(code, `Warn("a line"`, `Warn(line`, 1), strings.ReplaceAll(good, "`a line`,", ""), 1},
		{strings.ReplaceAll(code, `"replica: %s: %w"`, `"replica: brand new: %w"`), good, 1},
		{strings.ReplaceAll(code, "chat", "replica: chat"), good, 1},
	} {
		logDoc, errorDoc, _ := strings.Cut(c.doc, "## Errors")
		tree := fstest.MapFS{"replica/a.go": {Data: []byte(c.code)},
			logPage: {Data: []byte(logDoc)}, errorPage: {Data: []byte(errorDoc)}}
		if got := checkMessages(t, tree); len(got) != c.reported {
			t.Errorf("%s\n%s\n%d reported, want %d: %q", c.code, c.doc, len(got), c.reported, got)
		}
	}
}

// checkMessages reports errors and log messages at Warn or above that appear in only one of the
// code and the reference pages.
func checkMessages(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	// message to file name
	lines := map[string]string{}
	texts := map[string]string{}
	errs := map[string]string{} // error variable to message
	var files []file
	for _, f := range parse(t, fsys, true) {
		if f.test || !slices.Contains(messageDirs, f.dir) {
			continue
		}
		files = append(files, f)
		ast.Inspect(f.syntax, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.BasicLit, *ast.BinaryExpr:
				if s, ok := errorText(n); ok {
					texts[s] = f.name
					return false
				}
			case *ast.CallExpr: // admission.Reject adds the prefix itself
				if name := types.ExprString(n.Fun); name == "admission.Reject" || name == "Reject" {
					s, _ := concatLiterals(n.Args[2])
					texts[s] = f.name
				}
			case *ast.ValueSpec:
				for i, v := range n.Values {
					if call, ok := v.(*ast.CallExpr); ok && len(call.Args) > 0 {
						if s, ok := errorText(call.Args[0]); ok {
							errs[f.dir+" "+n.Names[i].Name] = s
						}
					}
				}
			}
			return true
		})
	}
	for _, f := range files {
		ast.Inspect(f.syntax, func(n ast.Node) bool {
			call, ok := n.(*ast.CallExpr)
			if !ok {
				return true
			}
			arg, ok := logMessage(call)
			if !ok {
				return true
			}
			switch arg := arg.(type) {
			case *ast.BasicLit, *ast.BinaryExpr:
				s, _ := concatLiterals(arg)
				lines[s] = f.name
			case *ast.CallExpr: // errX.Error()
				if s, ok := errs[f.dir+" "+strings.TrimSuffix(selectorName(arg.Fun), ".Error")]; ok {
					lines[stem(s)] = f.name
					return true
				}
				found = append(found, f.name+" logs a non-constant message, which users cannot look up")
			case *ast.Ident:
				if arg.Name != "msg" { // a logging helper's parameter; its callers are checked
					found = append(found, f.name+" logs a non-constant message, which users cannot look up")
				}
			default:
				found = append(found, f.name+" logs a non-constant message, which users cannot look up")
			}
			return true
		})
	}
	documented := tableKeys(readFile(t, fsys, logPage))
	for s, where := range lines {
		if !slices.Contains(documented, s) {
			found = append(found, logPage+" has no row for the log line `"+s+"` of "+where)
		}
	}
	for _, s := range documented {
		if lines[s] == "" {
			found = append(found, logPage+" has the log line `"+s+"`, which is not in the code")
		}
	}
	documented = tableKeys(readFile(t, fsys, errorPage))
	inCode := map[string]bool{}
	for s, where := range texts {
		s = stem(s)
		if s == "" {
			continue
		}
		if inCode[s] {
			continue
		}
		inCode[s] = true
		if !slices.Contains(documented, s) {
			found = append(found, errorPage+" has no row for the error `"+s+"` of "+where)
		}
	}
	for _, s := range documented {
		if !inCode[s] {
			found = append(found, errorPage+" has the error `"+s+"`, which is not in the code")
		}
	}
	slices.Sort(found)
	return found
}

// logMessage returns the message of a call that logs at Warn, Error or a computed level.
func logMessage(call *ast.CallExpr) (ast.Expr, bool) {
	sel, ok := call.Fun.(*ast.SelectorExpr)
	if !ok {
		return nil, false
	}
	if sel.Sel.Name == "logThrottled" && len(call.Args) > 1 && selectorName(call.Args[0]) != "slog.LevelInfo" {
		return call.Args[1], true
	}
	recv := ""
	switch x := sel.X.(type) {
	case *ast.Ident:
		recv = x.Name
	case *ast.SelectorExpr:
		recv = x.Sel.Name
	}
	switch {
	case !strings.EqualFold(recv, "log"):
		return nil, false
	case (sel.Sel.Name == "Warn" || sel.Sel.Name == "Error") && len(call.Args) > 0:
		return call.Args[0], true
	case sel.Sel.Name == "Log" && len(call.Args) > 2,
		sel.Sel.Name == "RateLimited" && len(call.Args) > 2 && selectorName(call.Args[1]) != "slog.LevelInfo":
		return call.Args[2], true
	}
	return nil, false
}

var prefix = regexp.MustCompile(`^(understudy|replica|transport|election|interceptor): `)

// errorText returns a string constant without its package prefix, and whether it had one.
func errorText(n ast.Node) (string, bool) {
	s, ok := concatLiterals(n)
	return prefix.ReplaceAllString(s, ""), ok && prefix.MatchString(s)
}

// concatLiterals evaluates a concatenation of string literals, with %v for other operands.
func concatLiterals(n ast.Node) (string, bool) {
	switch n := n.(type) {
	case *ast.BasicLit:
		s, err := strconv.Unquote(n.Value)
		return s, err == nil && n.Kind == token.STRING
	case *ast.BinaryExpr:
		left, ok := concatLiterals(n.X)
		right, constant := concatLiterals(n.Y)
		if !constant {
			right = "%v"
		}
		return left + right, ok && n.Op == token.ADD
	}
	return "", false
}

var (
	verb   = regexp.MustCompile(`%[-+#0-9.]*[a-zA-Z]('s)?`)
	clause = regexp.MustCompile(`[:;(]`)
)

// stem returns the phrase under which an error is documented: its first run of two or more words
// between format verbs and punctuation, or else its first word.
func stem(s string) (first string) {
	for _, part := range verb.Split(s, -1) {
		for _, words := range clause.Split(part, -1) {
			words = strings.Trim(words, " ,)\"'=")
			if strings.Contains(words, " ") {
				return words
			}
			if first == "" && len(words) > 2 {
				first = words
			}
		}
	}
	return first
}

var quoted = regexp.MustCompile("`([^`]+)`")

// tableKeys returns the code spans in the first column of a document's tables.
func tableKeys(doc string) (all []string) {
	for line := range strings.Lines(doc) {
		if cells := strings.Split(line, "|"); len(cells) > 2 {
			for _, m := range quoted.FindAllStringSubmatch(cells[1], -1) {
				all = append(all, m[1])
			}
		}
	}
	return all
}
