// Package snippets type-checks the Go code in the README and the guides against the current API.
//
// A snippet holds either declarations or statements. It may use what testdata/reader.go declares,
// and the packages that it imports. If a new snippet needs another stand-in for the reader's
// own code, add it there or to testdata/pb.go.
package snippets

import (
	"fmt"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const (
	root   = "../../../"
	pbPath = "example.com/pb" // the import path of testdata/pb.go
)

// locals has the variables that a page's statements use in place of a package or a type of the
// same name.
var locals = map[string]string{
	"go-clients.md": "var bank pb.Client",
	"overload.md":   "var bank pb.Client",
	"shards.md":     "var client pb.Client",
	"timers.md":     "var scheduler pb.Client",
}

// executed has the directory of an example for each page whose blocks are excerpts of it. The
// example's tests execute them.
var executed = map[string]string{
	"README.md":       "examples/reservations",
	"tasks.md":        "examples/wallet",
	"task-recipes.md": "examples/wallet",
}

var (
	codeBlock    = regexp.MustCompile("(?ms)^ *```(go|diff)\n(.*?)^ *```")
	omission     = regexp.MustCompile(`(?m)^\s*\.\.\.$`)
	removedLine  = regexp.MustCompile(`(?m)^-.*$`)
	addedMark    = regexp.MustCompile(`(?m)^\+`)
	unusedReport = regexp.MustCompile(`declared and not used|imported (as \w+ )?and not used`)
)

func TestSnippetsCompile(t *testing.T) {
	t.Parallel()
	c := newChecker(t)
	guides, err := filepath.Glob(root + "docs/guides/*.md")
	if err != nil || len(guides) == 0 {
		t.Fatalf("found %d guides: %v", len(guides), err)
	}

	for _, page := range append(guides, root+"README.md") {
		for _, err := range c.checkPage(strings.TrimPrefix(page, root), readFile(t, page)) {
			t.Error(err)
		}
	}
}

func TestCheckDetectsOutdatedSnippets(t *testing.T) {
	t.Parallel()
	c := newChecker(t)
	for block, want := range map[string]string{
		"go\nunused := replica.WithStockClients()\n...":   "",
		"go\nreplica.WithStockClients(replica.Anonymous)": "a.md:4: too many arguments",
		"go\nvar err replica.MismatchError":               "a.md:4: undefined",
		"go\nfunc f() {\nunknown()\n}":                    "a.md:5: undefined",
		"go\nunderstudy.NewTable[int](\"a\")":             "does not satisfy",
		"go\nif {":                                        "missing condition",
		"diff\n-removed()\n+added()":                      "a.md:5: undefined: added",
	} {
		errs := c.checkPage("a.md", "# Title\n\n```"+block+"\n```\n")
		got := fmt.Sprint(errs)
		if (len(errs) == 0) != (want == "") || !strings.Contains(got, want) {
			t.Errorf("%q: got %s, want %q", block, got, want)
		}
	}
}

func TestCheckDetectsOutdatedExcerpts(t *testing.T) {
	t.Parallel()
	const source = "a\nb\nc\n"
	for code, want := range map[string]bool{"a\nc\n": true, "c\n\na\n": true, "c\na\n": false, "a\nx\n": false} {
		if got := isExcerpt(code, source); got != want {
			t.Errorf("isExcerpt(%q) = %t", code, got)
		}
	}
}

// A name from a request would skip understudy.Key, and could reach the rows of another user.
func TestStringVariableIsNotAKey(t *testing.T) {
	t.Parallel()
	c := newChecker(t)
	for _, use := range []string{
		"jobs.Get(ctx, %s)", "jobs.Put(ctx, %s, nil)", "jobs.Delete(ctx, %s)", "jobs.Scan(ctx, %s)",
		"jobs.ScanKeys(ctx, %s)", "jobs.Expiry(ctx, %s)", "jobs.TTLOf(ctx, %s)",
		"byState.Scan(ctx, %s)", "byState.ScanKeys(ctx, %s)",
		`jobs.Page(ctx, %s, 0, "")`, `byState.Page(ctx, %s, 0, "")`,
		"holdEnd.Set(ctx, %s, time.Now())", "holdEnd.Cancel(ctx, %s)", "holdEnd.Due(ctx, %s)",
		"articles.Append(ctx, %s, nil)", "articles.Delete(ctx, %s)", "articles.Last(ctx, %s)",
		"articles.Next(ctx, %s, 0)", "articles.At(ctx, %s, 1)", "articles.Follow(nil, %s, 0)",
		"understudy.SplitKey(%s)", "understudytest.RestrictToKeys(ctx, %s)", "c.TakeKeys(%s)",
		`jobs.Get(ctx, key+"/"+%s)`, `jobs.Get(ctx, "users/"+%s)`,
	} {
		for argument, compiles := range map[string]bool{"name": false, "understudy.Key(name)": true, `"a"`: true} {
			code := fmt.Sprintf(use, argument)
			if errs := c.check("a.md", 1, code); (len(errs) == 0) != compiles {
				t.Errorf("%s: got %v, want compiles = %t", code, errs, compiles)
			}
		}
	}
}

// A checker type-checks each snippet as a package of its own, together with the stand-ins.
type checker struct {
	files    *token.FileSet
	compiled types.Importer
	pb       *types.Package
	reader   *ast.File
	imports  string            // the import declaration of reader
	examples map[string]string // the example's source for each page in executed
}

func newChecker(t *testing.T) *checker {
	c := &checker{files: token.NewFileSet(), examples: map[string]string{}}
	for page, dir := range executed {
		names, _ := filepath.Glob(root + dir + "/*.go") // the pattern is valid
		commands, _ := filepath.Glob(root + dir + "/cmd/*/*.go")
		for _, name := range slices.Concat(names, commands) {
			c.examples[page] += readFile(t, name)
		}
	}

	parse := func(name string) *ast.File {
		file, err := parser.ParseFile(c.files, name, nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		return file
	}
	c.reader = parse("testdata/reader.go")
	pb := parse("testdata/pb.go")

	for _, spec := range c.reader.Imports {
		name := ""
		if spec.Name != nil {
			name = spec.Name.Name
		}
		c.imports += fmt.Sprintf("import %s %s\n", name, spec.Path.Value)
	}

	exportFiles := compile(t, slices.Concat(c.reader.Imports, pb.Imports))
	c.compiled = importer.ForCompiler(c.files, "gc", func(path string) (io.ReadCloser, error) {
		return os.Open(exportFiles[path])
	})

	var err error
	c.pb, err = (&types.Config{Importer: c.compiled}).Check(pbPath, c.files, []*ast.File{pb}, nil)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// compile returns the export file of each imported package. It builds them in the module of the
// examples, which depends on every public library.
func compile(t *testing.T, imports []*ast.ImportSpec) map[string]string {
	list := exec.Command("go", "-C", root+"examples", "list", "-export", "-f", "{{.ImportPath}} {{.Export}}")
	for _, spec := range imports {
		if path := strings.Trim(spec.Path.Value, `"`); path != pbPath {
			list.Args = append(list.Args, path)
		}
	}
	list.Stderr = t.Output()
	out, err := list.Output()
	if err != nil {
		t.Fatal(err)
	}

	exportFiles := map[string]string{}
	for line := range strings.Lines(string(out)) {
		path, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		exportFiles[path] = file
	}
	return exportFiles
}

// Import implements types.Importer.
func (c *checker) Import(path string) (*types.Package, error) {
	if path == pbPath {
		return c.pb, nil
	}
	return c.compiled.Import(path)
}

// checkPage returns the errors in the Go blocks of a page, and in the new side of its diffs.
func (c *checker) checkPage(page, text string) (errs []error) {
	for _, match := range codeBlock.FindAllStringSubmatchIndex(text, -1) {
		language := text[match[2]:match[3]]
		code := omission.ReplaceAllString(text[match[4]:match[5]], "")
		if language == "diff" {
			code = addedMark.ReplaceAllString(removedLine.ReplaceAllString(code, ""), "")
		}

		line := strings.Count(text[:match[4]], "\n") + 1
		if dir, ok := executed[filepath.Base(page)]; ok {
			if !isExcerpt(code, c.examples[filepath.Base(page)]) {
				errs = append(errs, fmt.Errorf("%s:%d: the block is no excerpt of %s", page, line, dir))
			}
			continue
		}
		errs = append(errs, c.check(page, line, code)...)
	}
	return errs
}

// isExcerpt reports whether each paragraph of code consists of lines of source, in their order.
// It ignores the indentation.
func isExcerpt(code, source string) bool {
	code = strings.ReplaceAll(code, "\t", "")
	source = strings.ReplaceAll(source, "\t", "")
	for paragraph := range strings.SplitSeq(code, "\n\n") {
		rest := strings.Split(source, "\n")
		for line := range strings.SplitSeq(strings.TrimSuffix(paragraph, "\n"), "\n") {
			i := slices.Index(rest, line)
			if i < 0 {
				return false
			}
			rest = rest[i+1:]
		}
	}
	return true
}

// check returns the errors in code, which begins at the given line of a page. A snippet is an
// excerpt, so it need not use its variables.
func (c *checker) check(page string, line int, code string) (errs []error) {
	snippet, err := c.parse(page, line, code)
	if err != nil {
		return []error{err}
	}

	config := types.Config{Importer: c, Error: func(err error) {
		if !unusedReport.MatchString(err.Error()) {
			errs = append(errs, err)
		}
	}}
	_, _ = config.Check("main", c.files, []*ast.File{snippet, c.standInsFor(snippet)}, nil) // see Error
	return errs
}

// parse reads code as declarations, or else as the body of a function that returns an error.
func (c *checker) parse(page string, line int, code string) (*ast.File, error) {
	header := "package main\n" + c.imports
	code = fmt.Sprintf("//line %s:%d\n%s\n", page, line, code)
	if file, err := parser.ParseFile(c.files, "", header+code, parser.SkipObjectResolution); err == nil {
		return file, nil
	}

	function := fmt.Sprintf("func _() error {\n%s\n{\n%s}\nreturn nil\n}", locals[filepath.Base(page)], code)
	return parser.ParseFile(c.files, "", header+function, parser.SkipObjectResolution)
}

// standInsFor returns the reader's file without the names that snippet declares itself.
func (c *checker) standInsFor(snippet *ast.File) *ast.File {
	var declared []string
	for _, decl := range snippet.Decls {
		declared = append(declared, namesOf(decl)...)
	}

	standIns := *c.reader
	standIns.Decls = slices.DeleteFunc(slices.Clone(c.reader.Decls), func(decl ast.Decl) bool {
		return slices.ContainsFunc(namesOf(decl), func(name string) bool { return slices.Contains(declared, name) })
	})
	return &standIns
}

// namesOf returns the names that decl declares. A method's name includes its receiver's type.
func namesOf(decl ast.Decl) (names []string) {
	switch decl := decl.(type) {
	case *ast.FuncDecl:
		if decl.Recv == nil {
			return []string{decl.Name.Name}
		}
		return []string{types.ExprString(decl.Recv.List[0].Type) + "." + decl.Name.Name}
	case *ast.GenDecl:
		for _, spec := range decl.Specs {
			switch spec := spec.(type) {
			case *ast.TypeSpec:
				names = append(names, spec.Name.Name)
			case *ast.ValueSpec:
				for _, name := range spec.Names {
					names = append(names, name.Name)
				}
			}
		}
	}
	return names
}

func readFile(t *testing.T, name string) string {
	text, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}
