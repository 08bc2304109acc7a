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

func TestConditionsDoNotRelyOnPrecedence(t *testing.T) {
	t.Parallel()
	for _, v := range checkConditions(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestConditionCheckDetectsMixedOperators(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		file, condition string
		found           int
	}{
		{"a.go", "a || b || c", 0},
		{"a.go", "a && (b || c)", 0},
		{"a.go", "a || (b && c)", 0},
		{"a.go", "a && b || c", 1},
		{"a.go", "a ||\nb &&\nc", 1},
		{"a.go", "a && !f(b || c && d)", 1},
		{"examples/a.go", "a || b && c", 1},
		{"a_test.go", "a || b && c", 0},
		{"test/harness/a.go", "a || b && c", 0},
	} {
		source := "package x\nvar _ = " + test.condition + "\n"
		got := checkConditions(t, fstest.MapFS{test.file: {Data: []byte(source)}})
		if len(got) != test.found {
			t.Errorf("%s in %s: %q, want %d", test.condition, test.file, got, test.found)
		}
	}
}

// checkConditions reports each || in shipped code that has an && without parentheses as an operand.
func checkConditions(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	for _, f := range parse(t, fsys, true) {
		if !isShipped(f.name) || ast.IsGenerated(f.syntax) {
			continue
		}

		for n := range ast.Preorder(f.syntax) {
			or, ok := n.(*ast.BinaryExpr)
			if !ok || or.Op != token.LOR {
				continue
			}

			if isConjunction(or.X) || isConjunction(or.Y) {
				found = append(found, fmt.Sprintf("%s:%d mixes && and ||; name the parts, or return early",
					f.name, f.set.Position(or.OpPos).Line))
			}
		}
	}
	return found
}

// isShipped reports whether a Go file is part of a public module or of an example, and not a test.
func isShipped(name string) bool {
	switch top, _, _ := strings.Cut(name, "/"); top {
	case "bench", "test", "tools":
		return false
	default:
		return !strings.HasSuffix(name, "_test.go")
	}
}

func isConjunction(e ast.Expr) bool {
	binary, ok := e.(*ast.BinaryExpr)
	return ok && binary.Op == token.LAND
}
