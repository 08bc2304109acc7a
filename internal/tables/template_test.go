package tables

import (
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"
)

var templateCases = []struct {
	template, name string
	want           []string // the names in the key; nil if there is no match
}{
	{"{project=projects/*}/**", "projects/p/topics/t", []string{"projects/p"}},
	{"{project=projects/*}/**", "projects/p", []string{"projects/p"}},
	{"{project=projects/*}/**", "projects/p/", []string{"projects/p"}},
	{"{project=projects/*}/**", "projects/", nil},
	{"{project=projects/*}/**", "projects//topics/t", nil},
	{"{project=projects/*}/**", "/projects/p", nil},
	{"{project=projects/*}/**", "projectsx/p", nil},
	{"{project=projects/*}/**", "", nil},
	{"projects/{p}/topics/{t}", "projects/p/topics/t", []string{"p", "t"}},
	{"projects/{p}/topics/{t}/", "projects/p/topics/t", []string{"p", "t"}},
	{"projects/{p}/topics/{t}", "projects/p/topics/t/", nil},
	{"projects/{p}/topics/{t}", "projects/p/topics/t/x", nil},
	{"projects/{p}/topics/{t}", "projects/p/topics", nil},
	{"*/{p}/{rest=**}", "projects/p/topics/t", []string{"p", "topics/t"}},
	{"*/{p}/{rest=**}", "projects/p", nil},
	{"{all=a/**}", "a", []string{"a"}},
	{"{all=**}", "a//b/", []string{"a//b/"}},

	// A name that looks like an escape must not reach the rows of another name.
	{"{p=projects/*}/{t}", "projects/a.~b/.}~", []string{"projects/a.~b", ".}~"}},
	{"{p}/{t}", "projects.~a/\x00\x01", []string{"projects.~a", "\x00\x01"}},
	{"{p=*/*}", "a./~b", []string{"a./~b"}},
	{"{p}/{t}", "*/{t}...", []string{"*", "{t}..."}},
}

var malformedTemplates = []string{
	"", "/", "projects/*", "**", "{}", "{=*}", "{p=}", "{p", "p}", "{p}}", "{{p}}", "{p=a/{q}}", "{p=a", "{p/*}",
	"{p}/{p}", "**/{p}", "{p=**}/a", "{p}//a", "/{p}", "{p}//", "a{p}", "{p}~{q}", "{p=a*}", "{p=***}", "{p q}",
	"{p=a=b}", "{p}/a,b",
}

func TestResourceKeyHasOneNameForEachCapture(t *testing.T) {
	for _, c := range templateCases {
		key := ResourceKey(c.template, c.name)
		if c.want == nil {
			if err := CheckKey(key); err == nil || !strings.Contains(err.Error(), "expected form") {
				t.Errorf("%q of %q = %q, %v; want no match", c.template, c.name, key, err)
			}
		} else if got := SplitKey(key); CheckKey(key) != nil || !slices.Equal(got, c.want) {
			t.Errorf("%q of %q has the names %q, want %q", c.template, c.name, got, c.want)
		}
	}
}

func TestMalformedTemplateYieldsInvalidKey(t *testing.T) {
	for _, template := range malformedTemplates {
		if err := CheckKey(ResourceKey(template, "a")); err == nil || !strings.Contains(err.Error(), "malformed") {
			t.Errorf("%q: got %v, want a malformed template", template, err)
		}
	}
}

// templateRegexp translates a valid template by substitution, without the parser.
func templateRegexp(template string) *regexp.Regexp {
	template = strings.TrimSuffix(template, "/")
	template = regexp.MustCompile(`\{([^=}]*)\}`).ReplaceAllString(template, "{$1=*}")
	template = regexp.MustCompile(`\{[^=]*=`).ReplaceAllString(template, "{")

	expr := strings.NewReplacer(`/\*\*`, "(?:/.*)?", `/\{\*\*`, "/(.*", `\*\*`, ".*", `\*`, "[^/]+", `\{`, "(",
		`\}`, ")", `\\`, `\\`).Replace(regexp.QuoteMeta(template))
	return regexp.MustCompile("(?s)^" + expr + "$")
}

func FuzzTemplate(f *testing.F) {
	for _, c := range templateCases {
		f.Add(c.template, c.name)
	}
	for _, template := range malformedTemplates {
		f.Add(template, "a/b")
	}

	f.Fuzz(func(t *testing.T, text, name string) {
		template, err := ParseTemplate(text)
		if err != nil {
			return
		}
		got, ok := template.Key(name)
		if !utf8.ValidString(text) || !utf8.ValidString(name) { // package regexp needs UTF-8
			return
		}

		want := ""
		if match := templateRegexp(text).FindStringSubmatch(name); match != nil && !slices.Contains(match[1:], "") {
			var names []any
			for _, capture := range match[1:] {
				names = append(names, capture)
			}
			want = Key(names...)
		}
		if got != want || ok != (want != "") {
			t.Errorf("%q of %q = %q, %v; want %q", text, name, got, ok, want)
		}
	})
}
