package differential

import (
	"fmt"
	"os"
	"strings"
	"testing"
)

func TestDocumentationListsTheInherentDifferences(t *testing.T) {
	const page = "../../../docs/concepts/differences.md"
	text, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	want := "\n| Difference | Reason |\n| --- | --- |\n"
	for _, d := range Inherent {
		want += fmt.Sprintf("| %s | %s |\n", d.What, d.Why)
	}
	if !strings.Contains(string(text), want+"\n") {
		t.Errorf("%s must have exactly this table:\n%s", page, want)
	}
}
