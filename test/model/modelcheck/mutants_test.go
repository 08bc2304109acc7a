package modelcheck

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// Every rule constant must guard some code and have a row in mutants.go, and vice versa.
func TestEveryRuleHasMutant(t *testing.T) {
	t.Parallel()
	rows := map[string]bool{}
	for _, m := range regexp.MustCompile(`"((?:[RSDN]\d|FIG|I\d)[^"]*)", "\w+"`).FindAllStringSubmatch(
		readAll(t, "mutants.go"), -1) {
		rows[m[1]] = true
	}
	rules := map[string]bool{}
	for _, dir := range []string{".", "../../../orderstate", "../../../replica/internal/core/executor",
		"../../../replica/internal/nested"} {
		source := readAll(t, dir+"/*.go")
		if found := regexp.MustCompile(`(without|disabled)\("[A-Z][^"]*"\)`).FindString(source); found != "" {
			t.Errorf("%s: %s uses a literal instead of a constant from rules.go", dir, found)
		}
		for _, m := range regexp.MustCompile(`(?m)^\t(\w+) +rule = "([^"]+)"$`).FindAllStringSubmatch(
			readAll(t, dir+"/rules.go"), -1) {
			rules[m[2]] = true
			if !strings.Contains(source, "without("+m[1]+")") && !strings.Contains(source, "disabled("+m[1]+")") {
				t.Errorf("%s: no code disables %q", dir, m[2])
			}
			if !rows[m[2]] {
				t.Errorf("%s: %q has no row in mutants.go", dir, m[2])
			}
		}
	}
	for rule := range rows {
		if !rules[rule] {
			t.Errorf("%q is not declared in any rules.go", rule)
		}
	}
	if len(rows) < 30 {
		t.Errorf("found %d rows, want at least 30", len(rows))
	}
}

func readAll(t *testing.T, pattern string) string {
	t.Helper()
	files, err := filepath.Glob(pattern)
	if err != nil || len(files) == 0 {
		t.Fatal(pattern, err)
	}
	var all strings.Builder
	for _, f := range files {
		b, err := os.ReadFile(f)
		if err != nil {
			t.Fatal(err)
		}
		all.Write(b)
	}
	return all.String()
}
