package arch

import (
	"fmt"
	"go/ast"
	"io/fs"
	"maps"
	"os"
	"slices"
	"testing"
	"testing/fstest"
)

// The type buffer of package tables gives the reason.
func TestNoExportedNameLeadsToABTree(t *testing.T) {
	t.Parallel()
	for _, v := range checkBTrees(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestBTreeCheckFollowsFieldsAndSignatures(t *testing.T) {
	t.Parallel()
	for declarations, want := range map[string]int{
		"type T struct{ rows any }; func (T) get() { _ = new(tree) }": 0,
		"type t struct{ rows tree }; func (t) Get() {}":               0,
		"type T struct{ tree int }":                                   0,
		"type T struct{ rows *btree.BTreeG[int] }":                    1,
		"type T struct{ t t }; type t struct{ rows []tree }":          1,
		"type T struct{}; func (*T) rows() *tree":                     1,
		"func New() *tree":                                            1,
	} {
		source := "package x\ntype tree = btree.Map[int, int]\n" + declarations
		if got := checkBTrees(t, fstest.MapFS{"a.go": {Data: []byte(source)}}); len(got) != want {
			t.Errorf("%s: %q, want %d", declarations, got, want)
		}
	}
}

// checkBTrees reports the exported types and functions of the root module whose fields or
// signatures lead to package btree.
func checkBTrees(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	packages := map[string]mentions{}
	for _, f := range parse(t, fsys, false) {
		if f.test {
			continue
		}
		if packages[f.dir] == nil {
			packages[f.dir] = mentions{}
		}
		packages[f.dir].addFile(f.syntax)
	}

	for dir, m := range packages {
		for _, name := range slices.Sorted(maps.Keys(m)) {
			if ast.IsExported(name) && m.leadsTo(name, "btree", map[string]bool{}) {
				found = append(found, fmt.Sprintf("%s: %s leads to a B-tree; hide that behind an interface", dir, name))
			}
		}
	}
	return found
}

// mentions maps each type and function of a package to the types and packages that its declaration
// names. The signatures of methods count for their receiver, and the bodies of functions for
// nothing.
type mentions map[string][]string

func (m mentions) addFile(f *ast.File) {
	ast.Inspect(f, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.TypeSpec:
			m.add(n.Name.Name, n.Type)
		case *ast.FuncDecl:
			name := n.Name.Name
			if n.Recv != nil {
				name = receiver(n.Recv.List[0].Type)
			}
			m.add(name, n.Type)
			return false
		}
		return true
	})
}

func (m mentions) add(name string, typ ast.Expr) {
	ast.Inspect(typ, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.Field: // its own name is no type
			m.add(name, n.Type)
			return false
		case *ast.SelectorExpr: // the selected name belongs to another package
			m.add(name, n.X)
			return false
		case *ast.Ident:
			m[name] = append(m[name], n.Name)
		}
		return true
	})
}

func (m mentions) leadsTo(from, to string, seen map[string]bool) bool {
	if seen[from] {
		return false
	}
	seen[from] = true
	return from == to || slices.ContainsFunc(m[from], func(next string) bool { return m.leadsTo(next, to, seen) })
}
