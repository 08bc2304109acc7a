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

// probes lists the package's exported functions and methods. The list may shrink, but must not
// grow. Each probe has a fallback, with this cost if the probe cannot find its target:
//
//   - The client's last invoker, the stats handlers, tap, compressor or credentials in the options,
//     or an RPC's untagged context: calls are not multiplexed, and use more CPU.
//   - The ClientConn of a resolver: one set of dial options serves only one connection.
//   - The server's limits: Serve does not reject limits that are too low, and multiplexed calls are
//     not checked against a limit that is unknown.
//   - The server's forced codec: Serve does not reject an unsuitable codec, so calls fail later.
//   - The server's interceptor chains, or the origin of a context's values: at a backup, stock
//     clients' reads fail with FailedPrecondition if they need context values. Without the chains,
//     Serve also accepts interceptors whose values a writing handler lacks.
//   - The stream interceptor chain, which it replaces: a library client's stream fails with
//     FailedPrecondition if an interceptor before Understudy's wraps it.
//   - The type of gRPC's own server stream: every stream looks wrapped, so streams may fail with
//     FailedPrecondition.
//   - The compressor of an RPC: a forwarded stream may lose the compressor that the server chose. A
//     response that only compression makes too large may end its stream early.
//   - A connection's flow-control window: clients may reconnect during slow uploads.
//   - The text of a size error: the client cannot tell an oversized request or reply from another
//     ResourceExhausted, and may retry it or report the wrong cause.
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
