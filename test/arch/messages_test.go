package arch

import (
	"go/ast"
	"go/token"
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/fstest"
)

// messagesPage leads from an error or a log message to a runbook.
const messagesPage = "docs/reference/messages.md"

// The columns of its table, counted from 1.
const errorColumn, logColumn = 1, 2

func TestDocumentedMessagesExistAndReachEveryRunbook(t *testing.T) {
	t.Parallel()
	for _, v := range checkMessages(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestMessageCheckDetectsObsoleteRowsAndUnreachableRunbooks(t *testing.T) {
	t.Parallel()
	const code = `package replica
var errLate = errors.New("replica: it is late")
func f(in *incarnation, level slog.Level, why error) error {
	in.log.Warn("a line; with a remedy", "error", why)
	in.log.Log(ctx, level, "another line")
	in.log.Error(errLate.Error())
	in.log.Info("chat")
	in.logThrottled(slog.LevelWarn, "a rare line")
	in.log.RateLimited(now, slog.LevelWarn, "another rare line")
	// This is a comment.
	return status.Errorf(codes.Internal, "understudy: %s was "+"late: do this", why)
}
`
	const logs = "| | `a line`<br>`another line`<br>`a rare line`<br>`another rare line`<br>`it is late` | x |\n"
	const errs = "| `was late`<br>`it is late` | | [Late](../runbooks/late.md) |\n"
	for _, c := range []struct {
		name, code, logs, errs string
		reported               int
	}{
		{"every row is current", code, logs, errs, 0},
		{"reworded log message", strings.ReplaceAll(code, "a rare line", "a rare event"), logs, errs, 1},
		{"reworded error", strings.ReplaceAll(code, "late: do", "slow: do"), logs, errs, 1},
		{"error listed as a log message", code, logs + "| | `was late` | x |\n", errs, 1},
		{"message below Warn", code, logs + "| | `chat` | x |\n", errs, 1},
		{"error only in a comment", code, logs, errs + "| `is a comment` | x |\n", 1},
		{"error of the chart", code, logs, errs + "| `chart refuses` | x |\n", 0},
		{"error only in a test", code, logs, errs + "| `only in a test` | x |\n", 1},
		{"non-constant log message", code + "func g() { log.Warn(line) }\n", logs, errs, 1},
		{"unreachable runbook", code, logs, strings.ReplaceAll(errs, "late.md", "other.md"), 1},
	} {
		tree := fstest.MapFS{
			"replica/a.go":              {Data: []byte(c.code)},
			"replica/a_test.go":         {Data: []byte("package replica\nconst s = `only in a test`\n")},
			"charts/a/templates/a.yaml": {Data: []byte(`{{ fail "the chart refuses" }}`)},
			messagesPage:                {Data: []byte(c.logs + c.errs)},
			"docs/runbooks/late.md":     {},
		}
		if got := checkMessages(t, tree); len(got) != c.reported {
			t.Errorf("%s: %d reported, want %d: %q", c.name, len(got), c.reported, got)
		}
	}
}

// checkMessages reports rows of messagesPage that quote a message that the library lacks, log
// messages that users cannot search for, and runbooks to which no row leads.
func checkMessages(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	files := slices.DeleteFunc(parse(t, fsys, true), func(f file) bool {
		isLibrary := !slices.ContainsFunc([]string{"test", "bench", "examples", "tools", "cmd"},
			func(dir string) bool { return under(f.dir, dir) })
		return f.test || !isLibrary
	})
	warnings, found := warningsOf(files)
	errs := stringsOf(files)
	for _, template := range glob(t, fsys, "charts/*/templates/*") { // helm prints the chart's errors
		errs = append(errs, readFile(t, fsys, template))
	}

	doc := readFile(t, fsys, messagesPage)
	for column, messages := range map[int][]string{errorColumn: errs, logColumn: warnings} {
		for _, part := range codeSpans(doc, column) {
			if !slices.ContainsFunc(messages, func(m string) bool { return strings.Contains(m, part) }) {
				found = append(found, messagesPage+" quotes `"+part+"`, which is not in the code")
			}
		}
	}
	for _, runbook := range glob(t, fsys, "docs/runbooks/*.md") {
		if !strings.Contains(doc, "/runbooks/"+path.Base(runbook)) {
			found = append(found, "no error and no log message leads to "+runbook)
		}
	}
	slices.Sort(found)
	return found
}

// stringsOf returns the string literals of files, and their concatenations.
func stringsOf(files []file) (all []string) {
	for _, f := range files {
		ast.Inspect(f.syntax, func(n ast.Node) bool {
			if s, ok := concatLiterals(n); ok {
				all = append(all, s)
			}
			return true
		})
	}
	return all
}

// warningsOf returns the messages that files log at Warn or above, and reports those that are not
// constant.
func warningsOf(files []file) (messages, found []string) {
	errs := errorVariables(files)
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
			message, isConstant := concatLiterals(arg)
			switch arg := arg.(type) {
			case *ast.CallExpr: // errX.Error()
				message, isConstant = errs[f.dir+" "+strings.TrimSuffix(selectorName(arg.Fun), ".Error")]
			case *ast.Ident: // msg is the parameter of a logging helper, whose callers are checked.
				isConstant = arg.Name == "msg"
			}
			if !isConstant {
				found = append(found, f.name+" logs a non-constant message, which users cannot look up")
			}
			messages = append(messages, message)
			return true
		})
	}
	return messages, found
}

// errorVariables maps the directory and name of a variable such as errX = errors.New("x") to its
// message.
func errorVariables(files []file) map[string]string {
	errs := map[string]string{}
	for _, f := range files {
		ast.Inspect(f.syntax, func(n ast.Node) bool {
			spec, ok := n.(*ast.ValueSpec)
			if !ok {
				return true
			}
			for i, v := range spec.Values {
				if call, ok := v.(*ast.CallExpr); ok && len(call.Args) > 0 {
					if s, ok := concatLiterals(call.Args[0]); ok {
						errs[f.dir+" "+spec.Names[i].Name] = s
					}
				}
			}
			return true
		})
	}
	return errs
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
	case *ast.CallExpr:
		if method, ok := x.Fun.(*ast.SelectorExpr); ok && method.Sel.Name == "During" {
			recv = "log"
		}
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

var quoted = regexp.MustCompile("`([^`]+)`")

// codeSpans returns the code spans in one column of a document's tables.
func codeSpans(doc string, column int) (all []string) {
	for line := range strings.Lines(doc) {
		if cells := strings.Split(line, "|"); len(cells) > column+1 {
			for _, m := range quoted.FindAllStringSubmatch(cells[column], -1) {
				all = append(all, m[1])
			}
		}
	}
	return all
}
