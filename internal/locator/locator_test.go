package locator

import (
	"slices"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/internal/testutil/corpus"
)

func TestParseTarget(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]Target{
		"replicated://127.0.0.1:2379/greeter":          {Endpoints: []string{"127.0.0.1:2379"}, Group: "greeter"},
		"replicated://a:1,b:2/greeter":                 {Endpoints: []string{"a:1", "b:2"}, Group: "greeter"},
		"replicated:// a:1 ,\tb:2\n/greeter":           {Endpoints: []string{"a:1", "b:2"}, Group: "greeter"},
		"replicated://a:1,b b:2/greeter":               {},
		"replicated://[::1]:1,[::2]:2/g":               {Endpoints: []string{"[::1]:1", "[::2]:2"}, Group: "g"},
		"replicated:///greeter":                        {Group: "greeter"},
		"replicated:///g?prefix=/a/b/":                 {Group: "g", Prefix: "/a/b/"},
		"replicated:///g?prefix=/understudy/":          {Group: "g"},
		"replicated:///g?prefix=/a":                    {},
		"replicated:///g?prefx=/a/":                    {},
		"replicated://127.0.0.1:2379/":                 {},
		"replicated://127.0.0.1:2379":                  {},
		"replicated://127.0.0.1/greeter":               {},
		"replicated://127.0.0.1:/greeter":              {},
		`replicated://"a:1,b:2"/greeter`:               {},
		"replicated://a:1,/greeter":                    {},
		"replicated://a:1/greeter/more":                {},
		"etcd://127.0.0.1:2379/greeter":                {},
		"127.0.0.1:2379":                               {},
		"dns:///replicated://127.0.0.1:2379/greeter":   {},
		"replicated://a:1/" + strings.Repeat("x", 200): {},
		"": {},
	} {
		got, err := Parse("replicated", text)
		if (err == nil) != (want.Group != "") || got.Group != want.Group || got.Prefix != want.Prefix ||
			!slices.Equal(got.Endpoints, want.Endpoints) {
			t.Errorf("Parse(%q) = %+v, %v: unexpected result", text, got, err)
		}
	}
}

func TestEndpointWithASchemeNamesTheRemedy(t *testing.T) {
	t.Parallel()
	for _, hosts := range []string{"http://a:1", "a:1,https://b:2"} {
		_, err := Parse("etcd", "etcd://"+hosts+"/greeter")
		if err == nil || !strings.Contains(err.Error(), "without http:// or https://") {
			t.Errorf("Parse with %s = %v, want an error that names the scheme", hosts, err)
		}
	}
}

// FuzzTarget checks that every accepted target names a group.
func FuzzTarget(f *testing.F) {
	corpus.Add(f)
	f.Add("replicated://127.0.0.1:2379,[::1]:1/greeter")
	f.Fuzz(func(t *testing.T, s string) {
		if target, err := Parse("replicated", s); err == nil && target.Group == "" {
			t.Errorf("Parse accepted %+v, which has no group", target)
		}
	})
}
