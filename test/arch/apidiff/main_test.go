package main

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"strings"
	"testing"
)

func featuresOf(t *testing.T, source string) []string {
	t.Helper()
	files := token.NewFileSet()
	file, err := parser.ParseFile(files, "p.go", "package p; "+source, 0)
	if err != nil {
		t.Fatal(err)
	}
	pkg, err := new(types.Config).Check("p", files, []*ast.File{file}, nil)
	if err != nil {
		t.Fatal(err)
	}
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

func TestLongestEntryOfThePromiseApplies(t *testing.T) {
	t.Parallel()
	p := parsePromise("| `a`, `a.T.*` | `a.T`, `a.T.Close` | Not `b` |\n")
	for name, want := range map[string]bool{
		"a.F": false, "a.T": true, "a.T.*": false, "a.T.Open": false, "a.T.Close": true, "a/b.F": true, "b.F": true,
	} {
		if got := p.covers(name); got != want {
			t.Errorf("covers(%q) = %v, want %v", name, got, want)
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

func TestInvalidPromiseIsRejected(t *testing.T) {
	t.Parallel()
	p := parsePromise("| `p.X` | | |\n")
	for source, want := range map[string]string{
		"type X struct{ A int }; func (X) M(X) {}; func F() {}": "<nil>",

		"type X int; func F(...X) {}":                 "p.F is promised, but mentions the excluded type p.X",
		"type X int; type T struct{ A map[int][]*X }": "p.T.A is promised",
		"type X int; type I interface{ M() X }":       "p.I.M is promised",
		"type X int; const C X = 1":                   "p.C is promised",
		"type Y int":                                  "p.X, which does not exist",
	} {
		if _, err := p.apply(featuresOf(t, source)); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%.60q: got %v, want %q", source, err, want)
		}
	}
}
