package main

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"strings"
	"testing"
)

// compile type-checks source as the package p.
func compile(t *testing.T, source string) (*ast.File, *types.Package) {
	t.Helper()
	files := token.NewFileSet()
	file, err := parser.ParseFile(files, "p.go", source, parser.ParseComments)
	if err != nil {
		t.Fatal(err)
	}
	pkg, err := new(types.Config).Check("p", files, []*ast.File{file}, nil)
	if err != nil {
		t.Fatal(err)
	}
	return file, pkg
}

func featuresOf(t *testing.T, source string) []string {
	t.Helper()
	_, pkg := compile(t, "package p; "+source)
	return describe(pkg)
}

func TestOnlyIncompatibleChangesFail(t *testing.T) {
	t.Parallel()
	const (
		inner  = "type u struct{ A int }; "
		sealed = "type I interface{ m() }; type T[V any] struct{}; "
	)
	for _, c := range []struct {
		before, after string
		compatible    bool
	}{
		{"func F() {}", "func F() {}; func G() {}", true},
		{"var F func(a, b int) (err error)", "var F func(int, int) error", true},
		{"type T struct{ A int }", "type T struct{ A, B, c int }", true},
		{"type T int; func (*T) M() {}", "type T int; func (T) M() {}", true},
		{"type I interface{ m() }", "type I interface{ m(); N() }", true},
		{"type O func(*a); type a int", "type O func(*b); type b int", true},
		{"type T struct{ *T }", "type T struct{ *T; A int }", true},
		{sealed + "func (*T[V]) m() {}", sealed + "func (T[V]) m() {}", true},

		{"", "func F() {}", false}, // an empty baseline
		{"func F() {}", "func f() {}", false},
		{"func F(chan int) {}", "func F(int) {}", false},
		{"func F([]int) {}", "func F(...int) {}", false},
		{"func F[T any]() {}", "func F[T comparable]() {}", false},
		{"const ( A = iota; B )", "const ( B = iota; A )", false},
		{"var V = 1", "var V = 1.0", false},
		{"type T = int", "type T int", false},
		{"type T[V any] struct{}", "type T[V comparable] struct{}", false},
		{"type T struct{ A int }", "type T struct{ A uint }", false},
		{"type T struct{}", "type T struct{ a []int }", false},
		{"type T struct{ u }; type u struct{ A int }", "type T struct{ u }; type u struct{}", false},
		{"type T struct{ u }; type u int; func (u) M() {}", "type T struct{ u }; type u int", false},
		{"type T int; func (T) M() {}", "type T int; func (*T) M() {}", false},
		{"type I interface{ M() }", "type I interface{ M(); N() }", false},
		{"type I interface{ M() }", "type I interface{ M(); n() }", false},
		{"type C interface{ int | uint }", "type C interface{ int }", false},
		{"func F(...int) {}", "func F(...uint) {}", false},
		{inner + "type T struct{ u }", inner + "type T struct{ u; A string }", false},
		{inner + "type T struct{ u }", inner + "type T struct{ u; v }; type v u", false},
		{inner + "type T struct{ *u }", inner + "type T struct{ *u }; func (T) A() {}", false},
		{sealed + "func (*T[V]) m() {}", sealed, false},
		{sealed + "func (T[V]) m() {}", sealed + "func (*T[V]) m() {}", false},
	} {
		err := compare(strings.Join(featuresOf(t, c.before), "\n"), featuresOf(t, c.after))
		if (err == nil) != c.compatible {
			t.Errorf("%q to %q: got %v, want compatible = %v", c.before, c.after, err, c.compatible)
		}
	}
}

func TestAdditionFailsUntilItIsListed(t *testing.T) {
	t.Parallel()
	baseline := strings.Join(featuresOf(t, "func F() {}"), "\n")
	if err := checkListed(baseline, featuresOf(t, "func F() {}; func g() {}")); err != nil {
		t.Error(err)
	}
	if err := checkListed(baseline, featuresOf(t, "func F() {}; func G() {}")); err == nil {
		t.Error("a new function has passed")
	}
}
