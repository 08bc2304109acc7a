package arch

import (
	"fmt"
	"go/ast"
	"go/token"
	"io/fs"
	"os"
	"strings"
	"testing"
	"testing/fstest"
)

func TestHeadersHideNoStatement(t *testing.T) {
	t.Parallel()
	for _, v := range checkHeaders(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestHeaderCheckDetectsHiddenStatements(t *testing.T) {
	t.Parallel()
	for statement, want := range map[string]int{
		"if x := f(); x {}":            0,
		"if err = f(); err != nil {}":  0,
		"if x, ok = m[k]; ok {}":       0,
		"if x = f(); x {}":             1,
		"if x, err = 1, f(); x {}":     1,
		"if n++; n > 1 {}":             1,
		"if x {} else if f(); x {}":    1,
		"switch seen[p] = true; {}":    1,
		"switch f(); x := x.(type) {}": 1,
	} {
		source := "package x\nfunc _() { " + statement + " }\n"
		if got := checkHeaders(t, fstest.MapFS{"a.go": {Data: []byte(source)}}); len(got) != want {
			t.Errorf("%s: %q, want %d", statement, got, want)
		}
	}
}

// checkHeaders reports each if and switch whose header does more than prepare its condition. A
// reader who skims the conditions would miss that effect.
func checkHeaders(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	for _, f := range parse(t, fsys, true) {
		if ast.IsGenerated(f.syntax) {
			continue
		}
		ast.Inspect(f.syntax, func(n ast.Node) bool {
			var init ast.Stmt
			switch n := n.(type) {
			case *ast.IfStmt:
				init = n.Init
			case *ast.SwitchStmt:
				init = n.Init
			case *ast.TypeSwitchStmt:
				init = n.Init
			}
			if init != nil && !preparesCondition(init) {
				found = append(found, fmt.Sprintf("%s:%d: move the statement in this header to its own line",
					f.name, f.set.Position(init.Pos()).Line))
			}
			return true
		})
	}
	return found
}

// preparesCondition reports whether s declares variables, or assigns the results of one expression
// whose last is an error or ok.
func preparesCondition(s ast.Stmt) bool {
	assignment, ok := s.(*ast.AssignStmt)
	if !ok {
		return false
	}
	if assignment.Tok == token.DEFINE {
		return true
	}
	last, ok := assignment.Lhs[len(assignment.Lhs)-1].(*ast.Ident)
	if !ok || assignment.Tok != token.ASSIGN || len(assignment.Rhs) > 1 {
		return false
	}
	return last.Name == "err" || last.Name == "ok" || strings.HasSuffix(last.Name, "Err")
}
