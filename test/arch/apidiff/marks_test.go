package main

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
)

// promiseOf returns the covered features of source, in which each @ stands for the mark.
func promiseOf(t *testing.T, source string) ([]string, error) {
	t.Helper()
	file, pkg := compile(t, strings.ReplaceAll(source, "@", "\n// "+unstableMark+"\n"))

	m := marks{}
	m.addFile("p", file)
	m.addPromoted(pkg)
	return m.apply(describe(pkg))
}

func TestMarkExcludesADeclarationAndItsContents(t *testing.T) {
	t.Parallel()
	for source, want := range map[string]string{
		"@package p; func F() {}; type T struct{ A int }":           "",
		"package p; @func F() {}; func G() {}":                      "p.G",
		"package p\n// F is documented.\n//@func F() {}":            "",
		"package p\n// The mark is no paragraph.@func F() {}":       "p.F",
		"package p; @type T struct{ A int }; func (T) M() {}":       "",
		"package p; type T struct{ @A, B int; C int }":              "p.T p.T.C",
		"package p; type T[V any] int; @func (*T[V]) M() {}":        "p.T",
		"package p; type I interface{ @M(); N() }":                  "p.I p.I.N",
		"package p; @const ( A = 1; B = 2 ); var ( @C int; D int )": "p.D",
		"package p; @type ( A int\n// B hides the mark.\nB int )":   "p.B",
		"package p; type T struct{ error }":                         "p.T p.T.Error",
		"package p; type T struct{ @error }":                        "p.T",
		"package p; type T struct{ @error }; func (*T) Error() {}":  "p.T p.T.Error",
	} {
		covered, err := promiseOf(t, source)
		got := strings.Join(slices.Sorted(maps.Keys(namesOf(covered))), " ")
		if got != want || err != nil {
			t.Errorf("%q: got %q, %v; want %q", source, got, err, want)
		}
	}
}

func TestOnlyChangesOfThePromiseFail(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		before, after string
		passes        bool
	}{
		{"@func F() {}", "@func F(int) {}", true},
		{"type I interface{ @M() }", "type I interface{ @M(); @N() }", true},
		{"@func F() {}", "func F() {}", false},
		{"func F() {}", "@func F() {}", false},
	} {
		const head = "package p; var V int; "
		before, _ := promiseOf(t, head+c.before)
		after, _ := promiseOf(t, head+c.after)

		baseline := strings.Join(before, "\n")
		passes := compare(baseline, after) == nil && checkListed(baseline, after) == nil
		if passes != c.passes {
			t.Errorf("%q to %q: passes = %v, want %v", c.before, c.after, passes, c.passes)
		}
	}
}

func TestStableNameMayNotMentionAnUnstableType(t *testing.T) {
	t.Parallel()
	for source, want := range map[string]string{
		"func (X) M(X) {}; func F() {}":   "<nil>",
		"func F(...X) {}":                 "p.F is promised, but mentions the unstable type p.X",
		"type T struct{ A map[int][]*X }": "p.T.A is promised",
		"type I interface{ M() X }":       "p.I.M is promised",
		"const C X = 1":                   "p.C is promised",
	} {
		if _, err := promiseOf(t, "package p; @type X int; "+source); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%q: got %v, want %q", source, err, want)
		}
	}
}
