package differential

import (
	"fmt"
	"os"
	"strings"
	"testing"
)

func TestDocumentationListsTheAllowedDifferences(t *testing.T) {
	const page = "../../../docs/concepts/differences.md"
	text, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	for heading, list := range map[string][]Difference{"Difference": Inherent, "Limit": Limits} {
		want := "\n| " + heading + " | Reason |\n| --- | --- |\n"
		for _, d := range list {
			want += fmt.Sprintf("| %s | %s |\n", d.What, d.Why)
		}
		if !strings.Contains(string(text), want+"\n") {
			t.Errorf("%s must have exactly this table:\n%s", page, want)
		}
	}
}
