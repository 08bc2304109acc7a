package determinism

import (
	"go/build"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"golang.org/x/tools/go/analysis/analysistest"
	"golang.org/x/tools/txtar"
)

func TestAnalyzer(t *testing.T) {
	dir := t.TempDir()
	for _, name := range []string{"shop", "ordinary", "context", "views"} {
		archive, err := txtar.ParseFile("testdata/" + name + ".txtar")
		if err != nil {
			t.Fatal(err)
		}
		files, err := txtar.FS(archive)
		if err != nil {
			t.Fatal(err)
		}
		if err := os.CopyFS(dir, files); err != nil {
			t.Fatal(err)
		}
	}

	// Since Go 1.27, the stand-in would make the import of uuid ambiguous.
	if slices.Contains(build.Default.ReleaseTags, "go1.27") {
		if err := os.Remove(filepath.Join(dir, "uuid", "uuid.go")); err != nil {
			t.Fatal(err)
		}
	}

	analysistest.Run(t, dir, Analyzer, "shop", "shop/desk", "shop/cmd/...")
}
