package arch

import (
	"go/ast"
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

func TestDocLinksAndNamesExist(t *testing.T) {
	t.Parallel()
	for _, v := range checkDocReferences(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestDocCheckDetectsBrokenReferences(t *testing.T) {
	t.Parallel()
	code := "package replica\nfunc Name() {}\ntype Status struct{}\nfunc (Status) String() {}\nvar V, W int\n"
	good := "[a](replica/a.go#x) [b](https://b.example/c) `TestOne` `-run ClientDies` replica.Name(x) replica.W " +
		"[z](#z-and-a) [y](#y) [w](README.md#y)\n# `Z`, and *a*\n| <a id=\"y\"></a>y |\n"
	for _, c := range []struct {
		doc      string
		reported int
	}{
		{good, 0},
		{good + "[a](replica/b.go)", 1},
		{good + "```go\nfunc f[T any](v T) {}\n```\n", 0},
		{good + "[y](#x)", 1},
		{good + "[y](README.md#x)", 1},
		{good + "`TestTwo`", 1},
		{good + "replica.String", 1},
		{good + "replica.Nam", 1},
		{good + "`go test -run Clients .`", 1},
	} {
		tree := fstest.MapFS{
			"replica/a.go":      {Data: []byte(code)},
			"replica/a_test.go": {Data: []byte("package replica\nfunc TestOne() {}\nfunc TestClientDiesOften() {}\n")},
			"README.md":         {Data: []byte(c.doc)},
		}
		if got := checkDocReferences(t, tree); len(got) != c.reported {
			t.Errorf("%q: %d reported, want %d: %q", c.doc, len(got), c.reported, got)
		}
	}
}

var (
	link     = regexp.MustCompile(`\]\(([^)#:"]*)(?:#([^)]*))?\)`)
	testName = regexp.MustCompile("`(Test[A-Z]\\w*|Example\\w*)`")
	runFlag  = regexp.MustCompile(`-run '?\^?(\w+)`)
	exported = regexp.MustCompile(
		`\b(server|replica|transport|interceptor|election|understudy|understudytest)\.([A-Z]\w*)`)
)

func readFile(t *testing.T, fsys fs.FS, name string) string {
	t.Helper()
	b, err := fs.ReadFile(fsys, name)
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}

// docPatterns matches the documentation pages.
var docPatterns = []string{"*.md", "*/README.md", "docs/*.md", "docs/*/*.md", "docs/*/*/*.md"}

// glob returns the sorted names of the files that match any of the patterns.
func glob(t *testing.T, fsys fs.FS, patterns ...string) (names []string) {
	t.Helper()
	for _, pattern := range patterns {
		matched, err := fs.Glob(fsys, pattern)
		if err != nil {
			t.Fatal(err)
		}
		names = append(names, matched...)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

var (
	anchor      = regexp.MustCompile(`<a id="([^"]+)">`)
	heading     = regexp.MustCompile(`(?m)^#+ (.+)$`)
	punctuation = regexp.MustCompile(`[^\w -]`)
)

// anchors returns a document's link targets: explicit anchors and GitHub's heading IDs.
func anchors(t *testing.T, fsys fs.FS, doc string) map[string]bool {
	t.Helper()
	b, err := fs.ReadFile(fsys, doc)
	if err != nil {
		t.Fatal(err)
	}
	found := map[string]bool{}
	for _, m := range anchor.FindAllStringSubmatch(string(b), -1) {
		found[m[1]] = true
	}
	for _, m := range heading.FindAllStringSubmatch(string(b), -1) {
		found[strings.ReplaceAll(punctuation.ReplaceAllString(strings.ToLower(m[1]), ""), " ", "-")] = true
	}
	return found
}

// checkDocReferences reports links, tests and exported names in the docs that do not exist.
func checkDocReferences(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	tests := map[string]bool{}
	exports := map[string]bool{}
	for _, f := range parse(t, fsys, true) {
		dir := path.Base(f.dir)
		if f.dir == "." {
			dir = "understudy"
		}
		for _, d := range f.syntax.Decls {
			switch d := d.(type) {
			case *ast.FuncDecl:
				switch {
				case d.Recv != nil:
				case f.test:
					tests[d.Name.Name] = true
				default:
					exports[dir+"."+d.Name.Name] = true
				}
			case *ast.GenDecl:
				for _, s := range d.Specs {
					switch s := s.(type) {
					case *ast.TypeSpec:
						exports[dir+"."+s.Name.Name] = true
					case *ast.ValueSpec:
						for _, n := range s.Names {
							exports[dir+"."+n.Name] = true
						}
					}
				}
			}
		}
	}
	for _, doc := range glob(t, fsys, docPatterns...) {
		b, err := fs.ReadFile(fsys, doc)
		if err != nil {
			t.Fatal(err)
		}
		prose := goBlock.ReplaceAllString(string(b), "") // a generic function looks like a link
		for _, m := range link.FindAllStringSubmatch(prose, -1) {
			to := doc
			if m[1] != "" {
				to = path.Join(path.Dir(doc), m[1])
			}
			if _, err := fs.Stat(fsys, to); err != nil {
				found = append(found, doc+" has a link to "+m[1]+", which does not exist")
			} else if path.Ext(to) == ".md" && m[2] != "" && !anchors(t, fsys, to)[m[2]] {
				found = append(found, doc+" has a link to "+m[1]+"#"+m[2]+", but the anchor does not exist")
			}
		}
		for _, m := range testName.FindAllStringSubmatch(string(b), -1) {
			if !tests[m[1]] {
				found = append(found, doc+" names "+m[1]+", and there is no such test")
			}
		}
		for _, m := range runFlag.FindAllStringSubmatch(string(b), -1) {
			matched := false
			for name := range tests {
				matched = matched || strings.Contains(name, m[1])
			}
			if !matched {
				found = append(found, doc+" has -run "+m[1]+", which runs no test")
			}
		}
		for _, m := range exported.FindAllStringSubmatch(string(b), -1) {
			if !exports[m[0]] {
				found = append(found, doc+" names "+m[0]+", which is not exported")
			}
		}
	}
	return found
}

func TestReadmeCodeIsCompiled(t *testing.T) {
	t.Parallel()
	for _, v := range checkReadmeCode(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestReadmeCheckDetectsOutdatedCode(t *testing.T) {
	t.Parallel()
	const readme = "```go\nvar a int\n```\n\n```sh\nls\n```\n\n```go\nvar b = f(\n\t1)\n```\n"
	for have, reported := range map[string]int{
		"package x\n\nvar a int\nvar b = f(\n\t1)\n": 0,
		"package x\n\nvar a int\nvar b = f(\n\t2)\n": 1,
		"package x\n\nvar c = 1\n":                   2,
	} {
		tree := fstest.MapFS{"README.md": {Data: []byte(readme)}, "a.go": {Data: []byte(have)}}
		if got := checkReadmeCode(t, tree); len(got) != reported {
			t.Errorf("%q: %d reported, want %d: %q", have, len(got), reported, got)
		}
	}
}

var goBlock = regexp.MustCompile("(?s)\n?```go\n(.*?)```")

// checkReadmeCode reports the README's Go blocks that are not excerpts of a Go file.
func checkReadmeCode(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	readme, err := fs.ReadFile(fsys, "README.md")
	if err != nil {
		t.Fatal(err)
	}
	files := parse(t, fsys, true)
	for _, m := range goBlock.FindAllStringSubmatch(string(readme), -1) {
		if !slices.ContainsFunc(files, func(f file) bool { return strings.Contains(f.source, m[1]) }) {
			found = append(found, "this README code block is not an excerpt of a Go file:\n"+m[1])
		}
	}
	return found
}

func TestInternalsDocsCiteExistingCode(t *testing.T) {
	t.Parallel()
	for _, v := range checkInternalNames(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestInternalsCheckDetectsUnknownNames(t *testing.T) {
	t.Parallel()
	const code = "package replica\n\ntype node struct{ gate bool }\nfunc (*node) run() {}\nfunc join() {}\n" +
		"type store interface{ Read() }\n"
	const good = "`node.run`, `node.gate`, `replica.join`, `store.Read`, `replica/a.go`, `doc.go`, `run`"
	for _, c := range []struct {
		doc      string
		reported int
	}{
		{good, 0},
		{good + " `node.walk`", 1},
		{good + " `other.run`", 1},
		{good + " `replica/b.go`", 1},
	} {
		tree := fstest.MapFS{"replica/a.go": {Data: []byte(code)}, protocolPage: {Data: []byte(c.doc)}}
		if got := checkInternalNames(t, tree); len(got) != c.reported {
			t.Errorf("%q: %d reported, want %d: %q", c.doc, len(got), c.reported, got)
		}
	}
}

var (
	qualifiedName = regexp.MustCompile("`(\\w+\\.[A-Za-z]\\w*)`")
	goFileName    = regexp.MustCompile("`(\\w+/[\\w/]+\\.go)`")
)

// checkInternalNames reports files and qualified names, such as Primary.Order, that docs/internals
// cites but that do not exist.
func checkInternalNames(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	declared := map[string]bool{}
	for _, f := range parse(t, fsys, true) {
		for _, d := range f.syntax.Decls {
			switch d := d.(type) {
			case *ast.FuncDecl:
				owner := f.syntax.Name.Name
				if d.Recv != nil {
					owner = receiver(d.Recv.List[0].Type)
				}
				declared[owner+"."+d.Name.Name] = true
			case *ast.GenDecl:
				for _, s := range d.Specs {
					if values, ok := s.(*ast.ValueSpec); ok {
						for _, n := range values.Names {
							declared[f.syntax.Name.Name+"."+n.Name] = true
						}
					}
					spec, ok := s.(*ast.TypeSpec)
					if !ok {
						continue
					}
					declared[f.syntax.Name.Name+"."+spec.Name.Name] = true
					var members *ast.FieldList
					switch t := spec.Type.(type) {
					case *ast.StructType:
						members = t.Fields
					case *ast.InterfaceType:
						members = t.Methods
					default:
						continue
					}
					for _, m := range members.List {
						for _, n := range m.Names {
							declared[spec.Name.Name+"."+n.Name] = true
						}
					}
				}
			}
		}
	}
	for _, page := range glob(t, fsys, "docs/internals/*.md") {
		doc := readFile(t, fsys, page)
		for _, m := range qualifiedName.FindAllStringSubmatch(doc, -1) {
			if ext := path.Ext(m[1]); ext != ".go" && ext != ".md" && !declared[m[1]] {
				found = append(found, page+" names "+m[1]+", which is not declared")
			}
		}
		for _, m := range goFileName.FindAllStringSubmatch(doc, -1) {
			if _, err := fs.Stat(fsys, m[1]); err != nil {
				found = append(found, page+" names the file "+m[1]+", which does not exist")
			}
		}
	}
	return found
}

// receiver returns the type name of a method receiver.
func receiver(e ast.Expr) string {
	switch e := e.(type) {
	case *ast.StarExpr:
		return receiver(e.X)
	case *ast.IndexExpr:
		return receiver(e.X)
	case *ast.Ident:
		return e.Name
	}
	return ""
}
