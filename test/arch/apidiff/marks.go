package main

import (
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// unstableMark is the paragraph of a doc comment that excludes a declaration from the promise.
const unstableMark = "Unstable: this serves Understudy's own packages and tests, and may change in any release."

// marks tells for each declared name whether its own doc comment has unstableMark. A name has the
// form pkg, pkg.Name or pkg.Type.Member, and pkg.Type.* is the method set of an interface.
type marks map[string]bool

// isUnstable reports whether name, its type or its package is marked.
func (m marks) isUnstable(name string) bool {
	dot := strings.LastIndex(name, ".")
	return m[name] || dot >= 0 && m.isUnstable(name[:dot])
}

// qualifiedName matches the name of a type in a feature.
var qualifiedName = regexp.MustCompile(`\w[\w./-]*\.[A-Z]\w*`)

// apply returns the features of the stable names, sorted. It fails if a user of those names would
// depend on an unstable type.
func (m marks) apply(features []string) (covered []string, _ error) {
	var errs []error
	for _, feature := range features {
		name, description, _ := strings.Cut(feature, " ")
		if m.isUnstable(name) {
			continue
		}

		covered = append(covered, feature)
		for _, mentioned := range qualifiedName.FindAllString(description, -1) {
			if m.isUnstable(mentioned) {
				errs = append(errs, fmt.Errorf("%s is promised, but mentions the unstable type %s", name, mentioned))
			}
		}
	}

	slices.Sort(covered)
	return covered, errors.Join(errs...)
}

// addDir adds the names of the package pkg, whose source is in dir.
func (m marks) addDir(pkg, dir string) error {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}

	for _, entry := range entries {
		name := filepath.Join(dir, entry.Name())
		if !isProgramSource(name) {
			continue
		}

		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.ParseComments|parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		m.addFile(pkg, file)
	}
	return nil
}

// isProgramSource reports whether name is a Go file other than a test.
func isProgramSource(name string) bool {
	return strings.HasSuffix(name, ".go") && !strings.HasSuffix(name, "_test.go")
}

func (m marks) addFile(pkg string, file *ast.File) {
	m.add(pkg, file.Doc)
	for _, decl := range file.Decls {
		switch decl := decl.(type) {
		case *ast.FuncDecl:
			owner := pkg
			if decl.Recv != nil {
				owner += "." + typeName(decl.Recv.List[0].Type)
			}
			m.add(owner+"."+decl.Name.Name, decl.Doc)
		case *ast.GenDecl:
			m.addSpecs(pkg, decl)
		}
	}
}

// addSpecs adds the constants, variables or types of decl.
func (m marks) addSpecs(pkg string, decl *ast.GenDecl) {
	for _, spec := range decl.Specs {
		switch spec := spec.(type) {
		case *ast.ValueSpec:
			for _, name := range spec.Names {
				m.add(pkg+"."+name.Name, decl.Doc)
				m.add(pkg+"."+name.Name, spec.Doc)
			}
		case *ast.TypeSpec:
			// For a type with a comment of its own, go doc omits the comment of the block.
			doc := spec.Doc
			if doc == nil {
				doc = decl.Doc
			}
			m.add(pkg+"."+spec.Name.Name, doc)
			m.addMembers(pkg+"."+spec.Name.Name, spec.Type)
		}
	}
}

// addMembers adds the fields of a struct, or the methods of an interface.
func (m marks) addMembers(owner string, definition ast.Expr) {
	var members []*ast.Field
	switch definition := definition.(type) {
	case *ast.StructType:
		members = definition.Fields.List
	case *ast.InterfaceType:
		members = definition.Methods.List
		// Users cannot implement an interface with an unstable method, so it may gain methods.
		for _, method := range members {
			m.add(owner+".*", method.Doc)
		}
	}

	for _, member := range members {
		if isEmbedded := len(member.Names) == 0; isEmbedded {
			m.add(owner+"."+typeName(member.Type), member.Doc)
		}
		for _, name := range member.Names {
			m.add(owner+"."+name.Name, member.Doc)
		}
	}
}

// add records name with one of its comments, which may be nil.
func (m marks) add(name string, doc *ast.CommentGroup) {
	paragraphs := strings.Split(strings.TrimSpace(doc.Text()), "\n\n")
	m[name] = m[name] || slices.Contains(paragraphs, unstableMark)
}

// addPromoted gives each promoted method in pkg the mark of its embedded field, because it has no
// comment of its own. The files of pkg must have been added.
func (m marks) addPromoted(pkg *types.Package) {
	for _, name := range pkg.Scope().Names() {
		t := pkg.Scope().Lookup(name).Type()
		fields, isStruct := t.Underlying().(*types.Struct)
		if !isStruct {
			continue
		}

		prefix := qualify(pkg) + "." + name + "."
		for method := range types.NewMethodSet(types.NewPointer(t)).Methods() {
			if path := method.Index(); len(path) > 1 {
				m[prefix+method.Obj().Name()] = m[prefix+fields.Field(path[0]).Name()]
			}
		}
	}
}

// typeName returns T for a receiver or an embedded field such as *pkg.T[V].
func typeName(t ast.Expr) string {
	name, _, _ := strings.Cut(types.ExprString(t), "[")
	return name[strings.LastIndexAny(name, "*.")+1:]
}
