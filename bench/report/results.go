package report

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
)

// The outputs of the benchmarks, relative to the module.
const (
	ResultsFile   = "RESULTS.md"
	PlotsDir      = "plots"
	ReadmeFile    = "../README.md"
	ReferenceFile = "../docs/reference/benchmarks.md"
)

const resultsHeader = "# Results\n\n`make bench NAME=x` generates each section. [README.md](README.md) lists the " +
	"names, and describes the systems and the method. Each section names the revision it measured.\n"

// sections lists the sections of ResultsFile in order.
var sections = []string{"defaults", "ycsb", "peers", "passive", "nested", "disks", "scale", "failover", "joins"}

// WriteSection replaces one section of the results file in dir and preserves the others.
func WriteSection(dir, name, body string) error {
	path := filepath.Join(dir, ResultsFile)
	old, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	var b strings.Builder
	b.WriteString(resultsHeader)
	for _, s := range sections {
		begin, end := SectionMarkers(s)
		text := ""
		if _, after, ok := strings.Cut(string(old), begin); ok {
			text, _, _ = strings.Cut(after, end)
		}
		if s == name {
			text = "\n" + strings.TrimSpace(body) + "\n"
		}
		if text != "" {
			fmt.Fprintf(&b, "\n%s%s%s\n", begin, text, end)
		}
	}
	return os.WriteFile(path, []byte(b.String()), 0o644)
}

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

// WriteTable writes a Markdown table. The first row is the header, and all columns but the first
// are right-aligned.
func WriteTable(b *strings.Builder, rows [][]string) {
	for i, row := range rows {
		fmt.Fprintf(b, "| %s |\n", strings.Join(row, " | "))
		if i == 0 {
			fmt.Fprintf(b, "| ---%s |\n", strings.Repeat(" | --:", len(row)-1))
		}
	}
	b.WriteString("\n")
}

// WriteImage writes a Markdown reference to a plot.
func WriteImage(b *strings.Builder, text, name string) {
	fmt.Fprintf(b, "![%s](%s/%s)\n\n", text, PlotsDir, name)
}
