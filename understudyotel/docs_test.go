package understudyotel_test

import (
	"os"
	"regexp"
	"slices"
	"testing"

	"github.com/understudy-rpc/understudy/understudyotel"
)

func TestDocsListAllMetrics(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../docs/reference/metrics.md")
	if err != nil {
		t.Fatal(err)
	}
	names := understudyotel.Names()
	rows := regexp.MustCompile("(?m)^\\| (`understudy\\.[^|]*) \\|")
	metrics := regexp.MustCompile("`(understudy\\.[a-z_.]+)`")
	for _, row := range rows.FindAllStringSubmatch(string(text), -1) {
		for _, metric := range metrics.FindAllStringSubmatch(row[1], -1) {
			i := slices.Index(names, metric[1])
			if i < 0 {
				t.Errorf("docs/reference/metrics.md lists unknown metric %s", metric[1])
				continue
			}
			names = slices.Delete(names, i, i+1)
		}
	}
	if len(names) > 0 {
		t.Errorf("docs/reference/metrics.md does not list %v", names)
	}
}
