package arch

import (
	"flag"
	"go/ast"
	"go/token"
	"go/types"
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

var update = flag.Bool("update", false, "rewrite testdata/api.txt")

// testOnlyTag matches files that are compiled only for fault injection.
var testOnlyTag = regexp.MustCompile(`^//go:build (mutants|disturbed|powercut)\n`)

// The committed listing makes every change to the public API visible in code review.
func TestAPIListingIsCurrent(t *testing.T) {
	t.Parallel()
	const listing = "testdata/api.txt"
	got := listAPI(t, os.DirFS("../.."))
	if *update {
		if err := os.WriteFile(listing, []byte(strings.Join(got, "\n")+"\n"), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	text, err := os.ReadFile(listing)
	if err != nil {
		t.Fatal(err)
	}
	want := strings.Split(strings.TrimSpace(string(text)), "\n")
	for _, line := range want {
		if !slices.Contains(got, line) {
			t.Errorf("removed: %s", line)
		}
	}
	for _, line := range got {
		if !slices.Contains(want, line) {
			t.Errorf("added: %s", line)
		}
	}
	if t.Failed() {
		t.Log("if the change is intended, run make generate and commit the result")
	}
}

func TestAPIListingHasOnlyPublicDeclarations(t *testing.T) {
	t.Parallel()
	src := &fstest.MapFile{Data: []byte(`package p
		const (A Kind = iota; B; c)
		type I interface{ M(); m() }
		type T struct{ io.Reader; F, g int }
		type u struct{ F int }
		func (*T) M(n int) error
		func (*u) M()
		func f()`)}
	got := listAPI(t, fstest.MapFS{"p/p.go": src, "p/internal/p.go": src, "test/p/p.go": src, "q/p_test.go": src})
	want := []string{
		"p.A const Kind", "p.B const Kind", "p.I interface", "p.I.M func()",
		"p.T embeds io.Reader", "p.T struct", "p.T.F int", "p.T.M (*T) func(n int) error",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got  %q\nwant %q", got, want)
	}
}

// listAPI returns one line for each exported name of the public packages, sorted. It omits proto/,
// which buf breaking checks.
func listAPI(t *testing.T, fsys fs.FS) []string {
	private := func(dir string) bool {
		return slices.Contains([]string{"bench", "cmd", "examples", "internal", "proto", "test", "tools"}, dir)
	}
	var lines []string
	for _, f := range parse(t, fsys, true) {
		if f.test || slices.ContainsFunc(strings.Split(f.dir, "/"), private) ||
			testOnlyTag.MatchString(f.source) {
			continue
		}
		pkg := f.dir
		if pkg == "." {
			pkg = f.syntax.Name.Name
		}
		ast.FileExports(f.syntax)
		for _, decl := range f.syntax.Decls {
			for _, line := range describeDecl(decl) {
				lines = append(lines, pkg+"."+line)
			}
		}
	}
	slices.Sort(lines)
	return slices.Compact(lines) // a name may be declared once per platform
}

func describeDecl(decl ast.Decl) (lines []string) {
	switch d := decl.(type) {
	case *ast.FuncDecl:
		signature := types.ExprString(d.Type)
		if d.Recv == nil {
			return []string{d.Name.Name + " " + signature}
		}
		receiver := types.ExprString(d.Recv.List[0].Type)
		if name := strings.TrimPrefix(receiver, "*"); token.IsExported(name) {
			return []string{name + "." + d.Name.Name + " (" + receiver + ") " + signature}
		}
	case *ast.GenDecl:
		typ := "" // a constant without a value has the type of the previous one
		for _, spec := range d.Specs {
			switch s := spec.(type) {
			case *ast.TypeSpec:
				lines = append(lines, describeType(s)...)
			case *ast.ValueSpec:
				if s.Type != nil {
					typ = " " + types.ExprString(s.Type)
				} else if s.Values != nil {
					typ = ""
				}
				for _, name := range s.Names {
					lines = append(lines, name.Name+" "+d.Tok.String()+typ)
				}
			}
		}
	}
	return lines
}

func describeType(spec *ast.TypeSpec) (lines []string) {
	name := spec.Name.Name
	var members []*ast.Field
	switch typ := spec.Type.(type) {
	case *ast.StructType:
		lines = []string{name + " struct"}
		members = typ.Fields.List
	case *ast.InterfaceType:
		lines = []string{name + " interface"}
		members = typ.Methods.List
	default:
		if spec.Assign.IsValid() {
			return []string{name + " = " + types.ExprString(typ)}
		}
		return []string{name + " type " + types.ExprString(typ)}
	}
	for _, m := range members {
		if len(m.Names) == 0 {
			lines = append(lines, name+" embeds "+types.ExprString(m.Type))
		}
		for _, member := range m.Names {
			lines = append(lines, name+"."+member.Name+" "+types.ExprString(m.Type))
		}
	}
	return lines
}
