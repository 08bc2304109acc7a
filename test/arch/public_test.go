package arch

import (
	"fmt"
	"go/ast"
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

// userPackages lists the packages whose doc comments may not cite rule numbers. It omits
// orderstate, which is for implementers of the protocol.
var userPackages = []string{".", "interceptor", "replica", "transport", "understudytest", "understudytest/simnet",
	"election", "election/memory"}

// ruleCitation matches a rule number. Citations of patent figures and paragraphs are allowed.
var ruleCitation = regexp.MustCompile(`\b(?:[RIDN]\d{1,2}[a-z]?|S(?:[5-9]|[12]\d))\b`)

func TestPublicAPIHasNoInternalTypesOrRuleNumbers(t *testing.T) {
	t.Parallel()
	for _, v := range checkPublicAPI(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestPublicAPICheckDetectsViolations(t *testing.T) {
	t.Parallel()
	head := "package replica\n\nimport \"" + module + "/internal/wire\"\n\n"
	for _, c := range []struct {
		source string
		found  int
	}{
		{"func New() error { return wire.Err }", 0},
		{"func New(h wire.Header) {}", 1},
		{"func New() (*wire.Header, error) { return nil, nil }", 1},
		{"func New(f func([]wire.Header)) {}", 1},
		{"func own(h wire.Header) {}", 0},
		{"type T struct{ h wire.Header }\n\nfunc (t T) hidden() wire.Header { return t.h }", 0},
		{"type T struct{ H map[string]wire.Header }", 1},
		{"type T struct{ wire.Header }", 1},
		{"type t struct{ H wire.Header }\n\nfunc (t) H() wire.Header { return wire.H }", 0},
		{"type T int\n\nfunc (*T) H() wire.Header { return wire.H }", 1},
		{"type T interface{ H() wire.Header }", 1},
		{"type T interface{ h() wire.Header }", 0},
		{"type T = wire.Header", 1},
		{"type T func(wire.Header)", 1},
		{"type T func(*t)", 0},
		{"var V wire.Header", 1},
		{"var V = int(wire.H)", 0},
		{"// New does FIG. 9.\nfunc New() {}", 0},
		{"// new enforces R9.\nfunc new() {}", 0},
		{"// T keeps R7.\ntype T int", 1},
		{"// T keeps a rule.\ntype T struct {\n\t// F is of R12.\n\tF int\n\t// g is of R12.\n\tg int\n}", 1},
		{"// C follows ¶78.\nconst C = 1", 0},
		{"const (\n\t// C is of I4.\n\tC = 1\n)", 1},
	} {
		got := checkPublicAPI(t, fstest.MapFS{"replica/a.go": {Data: []byte(head + c.source + "\n")}})
		if len(got) != c.found {
			t.Errorf("%s\n%q, want %d", c.source, got, c.found)
		}
	}
	tree := fstest.MapFS{"replica/a.go": {Data: []byte("// Package replica does R7.\n" + head)}}
	if got := checkPublicAPI(t, tree); len(got) != 1 {
		t.Errorf("a package comment that cites a rule: %q", got)
	}
}

// checkPublicAPI reports internal types and rule numbers in the root module's public API.
func checkPublicAPI(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	for _, f := range parse(t, fsys, false) {
		if f.test || slices.Contains(strings.Split(f.dir, "/"), "internal") ||
			strings.HasSuffix(f.name, ".pb.go") {
			continue
		}
		p := apiChecker{file: f, internal: map[string]bool{}}
		for _, spec := range f.syntax.Imports {
			imported, err := strconv.Unquote(spec.Path.Value)
			if err != nil || !slices.Contains(strings.Split(imported, "/"), "internal") {
				continue
			}
			name := path.Base(imported)
			if spec.Name != nil {
				name = spec.Name.Name
			}
			p.internal[name] = true
		}
		p.checkDoc("package "+f.syntax.Name.Name, f.syntax.Doc)
		for _, d := range f.syntax.Decls {
			p.checkDecl(d)
		}
		found = append(found, p.found...)
	}
	return found
}

// apiChecker collects violations in the exported declarations of one file.
type apiChecker struct {
	file
	internal map[string]bool // names of imported packages
	found    []string
}

func (p *apiChecker) checkDecl(d ast.Decl) {
	switch d := d.(type) {
	case *ast.FuncDecl:
		if d.Name.IsExported() && (d.Recv == nil || isExportedType(d.Recv.List[0].Type)) {
			p.checkDoc(d.Name.Name, d.Doc)
			p.checkType(d.Name.Name, d.Type)
		}
	case *ast.GenDecl:
		for _, s := range d.Specs {
			switch s := s.(type) {
			case *ast.TypeSpec:
				if s.Name.IsExported() {
					p.checkDoc(s.Name.Name, d.Doc, s.Doc, s.Comment)
					p.checkType(s.Name.Name, s.Type)
				}
			case *ast.ValueSpec:
				for _, n := range s.Names {
					if n.IsExported() {
						p.checkDoc(n.Name, d.Doc, s.Doc, s.Comment)
						p.checkType(n.Name, s.Type)
					}
				}
			}
		}
	}
}

func isExportedType(e ast.Expr) bool {
	switch e := e.(type) {
	case *ast.StarExpr:
		return isExportedType(e.X)
	case *ast.IndexExpr:
		return isExportedType(e.X)
	case *ast.Ident:
		return e.IsExported()
	}
	return false
}

// checkType reports internal types in the exported parts of a type.
func (p *apiChecker) checkType(name string, typ ast.Expr) {
	if typ == nil {
		return
	}
	ast.Inspect(typ, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.Field:
			hidden := len(n.Names) > 0
			for _, f := range n.Names {
				hidden = hidden && !f.IsExported()
			}
			return !hidden || p.isParameter(typ, n)
		case *ast.SelectorExpr:
			if x, ok := n.X.(*ast.Ident); ok && p.internal[x.Name] {
				p.found = append(p.found, fmt.Sprintf("%s: %s exposes the internal type %s; "+
					"use a public type", p.name, name, selectorName(n)))
			}
			return false
		}
		return true
	})
	if s, ok := typ.(*ast.StructType); ok && slices.Contains(userPackages, p.dir) {
		for _, f := range s.Fields.List {
			if slices.ContainsFunc(f.Names, (*ast.Ident).IsExported) {
				p.checkDoc(name+"."+f.Names[0].Name, f.Doc, f.Comment)
			}
		}
	}
}

// isParameter reports whether field is a parameter or result, whose type is visible even if its
// name is lowercase.
func (p *apiChecker) isParameter(in ast.Expr, field *ast.Field) bool {
	found := false
	ast.Inspect(in, func(n ast.Node) bool {
		if fn, ok := n.(*ast.FuncType); ok {
			found = found || slices.Contains(fn.Params.List, field) ||
				fn.Results != nil && slices.Contains(fn.Results.List, field)
		}
		return true
	})
	return found
}

// checkDoc reports rule numbers in doc comments.
func (p *apiChecker) checkDoc(name string, docs ...*ast.CommentGroup) {
	if !slices.Contains(userPackages, p.dir) {
		return
	}
	for _, d := range docs {
		if c := ruleCitation.FindString(d.Text()); c != "" {
			p.found = append(p.found, fmt.Sprintf("%s: the doc comment of %s cites %s; give the reason instead",
				p.name, name, c))
		}
	}
}
