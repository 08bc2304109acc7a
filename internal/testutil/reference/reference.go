// Package reference generates sections of the pages in docs/reference from the code that declares
// their facts.
//
// Flags, commands and metrics are unexported, so each generator is a test named TestReference in
// the package that has them. It fails if its sections are out of date. With the flag -generate, as
// under make generate, it rewrites them.
package reference

import (
	"errors"
	"flag"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

var generate = flag.Bool("generate", false, "rewrite the generated sections of docs/reference")

// Section checks or rewrites the named section of the page at path. Two comments in the page mark
// where the section is. Two calls for one page must not run concurrently.
func Section(t *testing.T, path, name, text string) {
	t.Helper()
	page, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	want, err := replace(string(page), name, text)
	switch {
	case err != nil:
		t.Errorf("%s: %v", path, err)
	case want == string(page):
	case !*generate:
		t.Errorf("the section %q of %s is out of date; run make generate", name, filepath.Base(path))
	default:
		if err := os.WriteFile(path, []byte(want), 0o666); err != nil {
			t.Fatal(err)
		}
	}
}

func replace(page, name, text string) (string, error) {
	const end = "<!-- End of the generated section. -->\n"
	start := "<!-- make generate writes this section from the code: " + name + ". -->\n"
	before, rest, hasStart := strings.Cut(page, start)
	_, after, hasEnd := strings.Cut(rest, end)
	if !hasStart || !hasEnd {
		return "", errors.New("the page lacks these lines:\n" + start + end)
	}
	return before + start + "\n" + strings.TrimSpace(text) + "\n\n" + end + after, nil
}

// Table returns a Markdown table. Its cells are Markdown, apart from the vertical bar.
func Table(header []string, rows [][]string) string {
	var b strings.Builder
	write := func(cells []string) {
		for _, cell := range cells {
			b.WriteString("| " + strings.ReplaceAll(cell, "|", `\|`) + " ")
		}
		b.WriteString("|\n")
	}

	write(header)
	b.WriteString(strings.Repeat("| --- ", len(header)) + "|\n")
	for _, row := range rows {
		write(row)
	}
	return b.String()
}
