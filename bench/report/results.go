package report

import (
	"fmt"
	"os"
	"strings"
)

// The outputs of the benchmarks, relative to the module.
const (
	ResultsDir    = "results"
	ReadmeFile    = "../README.md"
	ReferenceFile = "../docs/reference/benchmarks.md"
)

// ReplaceSection replaces the text between the markers of a section in a hand-written page.
func ReplaceSection(path, name, body string) error {
	page, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	begin, end := SectionMarkers(name)
	before, rest, _ := strings.Cut(string(page), begin)
	_, after, ok := strings.Cut(rest, end)
	if !ok {
		return fmt.Errorf("%s lacks %s and %s", path, begin, end)
	}
	return os.WriteFile(path, []byte(before+begin+"\n"+strings.TrimSpace(body)+"\n"+end+after), 0o644)
}

// SectionMarkers returns the HTML comments that delimit a section.
func SectionMarkers(section string) (begin, end string) {
	return "<!-- begin " + section + " -->", "<!-- end " + section + " -->"
}

// Table returns a Markdown table and an empty line. The first row is the header, and all columns
// but the first are right-aligned.
func Table(rows [][]string) string {
	var b strings.Builder
	for i, row := range rows {
		fmt.Fprintf(&b, "| %s |\n", strings.Join(row, " | "))
		if i == 0 {
			fmt.Fprintf(&b, "| ---%s |\n", strings.Repeat(" | --:", len(row)-1))
		}
	}
	return b.String() + "\n"
}
