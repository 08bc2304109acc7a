package grpcprobe

import (
	"go/ast"
	"go/parser"
	gotoken "go/token"
	"go/types"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// probes lists the package's exported functions and methods. Each has a fallback in the table of
// docs/reference/compatibility.md. The list may shrink, but must not grow.
var probes = []string{
	"ClientConn", "ClientTransport", "ForcedCodec", "Inflow", "Interceptors", "IsFinalInvoker", "IsReceiveLimit",
	"IsSendLimit", "IsWrapped", "MatchesLimit", "MatchesSize", "MayHaveUserValues", "OwnsConnection",
	"SendCompressor", "ServerLimits", "ServerTransport", "Take", "UntaggedContext", "WrapStreamInterceptors",
}

// parseFunctions returns the functions and methods of the package, without those of its tests.
func parseFunctions(t *testing.T) []*ast.FuncDecl {
	names, err := filepath.Glob("*.go")
	check(t, err)

	var functions []*ast.FuncDecl
	for _, name := range names {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}
		file, err := parser.ParseFile(gotoken.NewFileSet(), name, nil, 0)
		check(t, err)
		for _, decl := range file.Decls {
			if f, ok := decl.(*ast.FuncDecl); ok {
				functions = append(functions, f)
			}
		}
	}
	return functions
}

func TestListOfProbesIsPinned(t *testing.T) {
	t.Parallel()
	var got []string
	for _, f := range parseFunctions(t) {
		if f.Name.IsExported() {
			got = append(got, f.Name.Name)
		}
	}

	slices.Sort(got)
	if !slices.Equal(got, probes) {
		t.Errorf("the probes are %q, want %q; where gRPC has no API, state a limit instead", got, probes)
	}
}

// WrapStreamInterceptors is the exception, because it runs before the server serves.
func TestProbesNeitherWriteNorInspectTheStack(t *testing.T) {
	t.Parallel()
	for _, f := range parseFunctions(t) {
		for node := range ast.Preorder(f) {
			selector, ok := node.(*ast.SelectorExpr)
			if !ok {
				continue
			}

			name := types.ExprString(selector)
			inspectsStack := strings.HasPrefix(name, "runtime.Caller") || name == "runtime.Stack"
			writes := strings.HasPrefix(selector.Sel.Name, "Set") && f.Name.Name != "WrapStreamInterceptors"
			if inspectsStack || writes {
				t.Errorf("%s uses %s", f.Name, name)
			}
		}
	}
}
