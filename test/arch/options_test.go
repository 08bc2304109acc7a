package arch

import (
	"fmt"
	"go/ast"
	"go/types"
	"io/fs"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

const optionsPage = "docs/reference/options.md"

// optionPackages lists the packages of which optionsPage names every option.
var optionPackages = []string{"replica", "server", "transport"}

func TestReferenceListsEveryOption(t *testing.T) {
	t.Parallel()
	for _, v := range checkOptions(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestOptionCheckDetectsUnlistedOptions(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		file, declaration string
		reported          int
	}{
		{"replica/a.go", "func WithListed() Option", 0},
		{"replica/a.go", "func WithList() Option", 1},
		{"server/a.go", "func WithListed[S any](S) Option", 1},
		{"transport/a.go", "func CallOther() grpc.CallOption", 1},
		{"transport/a.go", "func DialOptions() []grpc.DialOption", 0},
		{"replica/a.go", "func withOther() Option", 0},
		{"replica/a.go", "func (c config) WithOther() Option", 0},
		{"replica/a_test.go", "func WithOther() Option", 0},
		{"replica/internal/a.go", "func WithOther() Option", 0},
	} {
		tree := fstest.MapFS{
			optionsPage: {Data: []byte("| `replica.WithListed` | off |")},
			c.file:      {Data: []byte("package x\n" + c.declaration)},
		}
		if got := checkOptions(t, tree); len(got) != c.reported {
			t.Errorf("%s with %q: %d reported, want %d: %q", c.file, c.declaration, len(got), c.reported, got)
		}
	}
}

// checkOptions reports the options of optionPackages that optionsPage does not name.
func checkOptions(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	page := readFile(t, fsys, optionsPage)

	for _, f := range parse(t, fsys, true) {
		if f.test || !slices.Contains(optionPackages, f.dir) {
			continue
		}
		for _, decl := range f.syntax.Decls {
			fn, ok := decl.(*ast.FuncDecl)
			if !ok || !isOption(fn) {
				continue
			}

			name := "`" + f.dir + "." + fn.Name.Name + "`"
			if !strings.Contains(page, name) {
				found = append(found, fmt.Sprintf("%s declares the option %s; add it to %s", f.name, name, optionsPage))
			}
		}
	}
	return found
}

// isOption reports whether fn is an exported function that returns one option.
func isOption(fn *ast.FuncDecl) bool {
	if fn.Recv != nil || !fn.Name.IsExported() || fn.Type.Results.NumFields() != 1 {
		return false
	}

	result := types.ExprString(fn.Type.Results.List[0].Type)
	return result == "Option" || result == "grpc.CallOption"
}
