package arch

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

// make test runs the root module with -short, and .ci/run adds only the tests of package replica
// that begin with skipIfShort. CI would never run a test that is skipped in another way.
func TestCIRunsEveryTestThatShortSkips(t *testing.T) {
	t.Parallel()
	slowTest := regexp.MustCompile(`(?m)^func Test\w+\(t \*testing\.T\) \{\n\tskipIfShort\(t\)$`)
	for _, f := range parse(t, os.DirFS("../.."), false) {
		if f.name == "replica/short_test.go" {
			continue
		}

		rest := f.source
		if f.dir == "replica" {
			rest = slowTest.ReplaceAllString(rest, "")
		}
		if strings.Contains(rest, "testing.Short(") || strings.Contains(rest, "skipIfShort(") {
			t.Errorf("%s: only a test of package replica may be skipped as slow, with skipIfShort(t) as its "+
				"first statement", f.name)
		}
	}
}
