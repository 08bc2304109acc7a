package transport_test

import (
	"go/ast"
	"go/build"
	"go/parser"
	"go/token"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// experimental lists the experimental gRPC APIs that this package uses, with the reason for each.
// test/arch confines resolver and balancer to package route.
var experimental = map[string]string{
	"google.golang.org/grpc/attributes": "to pass the replica list to the balancer",
	"google.golang.org/grpc/backoff":    "to reconnect within a second instead of two minutes",
	"google.golang.org/grpc/balancer":   "to pick a replica by name, which no standard policy does",
	"google.golang.org/grpc/encoding":   "to measure a compressed stream message without the protocol header",
	"google.golang.org/grpc/mem":        "to marshal a request only once, with a per-call codec",
	"google.golang.org/grpc/stats":      "to report multiplexed calls to stats handlers",
	"google.golang.org/grpc/resolver":   "to discover replicas in etcd",

	"grpc.WithResolvers":            "a scheme for one ClientConn, without a global registry",
	"grpc.WithIdleTimeout":          "an idle channel closes its resolver, which would end the session",
	"grpc.WithNoProxy":              "the proxy resolver drops attributes and updates the balancer asynchronously",
	"grpc.ConnectParams":            "to reconnect within a second",
	"grpc.ForceCodecV2":             "to set the per-call codec",
	"grpc.ForceCodecV2CallOption":   "to reject custom codecs",
	"grpc.ForceCodecCallOption":     "to reject custom codecs",
	"grpc.CustomCodecCallOption":    "to reject custom codecs",
	"grpc.ContentSubtypeCallOption": "to reject custom codecs",
	"grpc.FailFastCallOption":       "to multiplex calls that have WaitForReady",
	"grpc.MaxRecvMsgSizeCallOption": "to exclude the protocol header from the caller's limits",
	"grpc.MaxSendMsgSizeCallOption": "to exclude the protocol header from the caller's limits",
	"grpc.CompressorCallOption":     "to apply the send limit to the compressed message",
	"grpc.HeaderCallOption":         "to hide the protocol header from callers",
	"grpc.TrailerCallOption":        "to hide the protocol header from callers",
	"grpc.PeerCallOption":           "to avoid writing to a caller's variable after the call has returned",
	"grpc.OnFinishCallOption":       "to run the callback once per call, not per attempt",
	"grpc.PerRPCCredsCallOption":    "to multiplex calls that have per-RPC credentials",
	"ClientConn.Connect":            "to start the resolver before the first RPC",
}

// An API counts as experimental if gRPC's doc comments label it so.
func TestExperimentalUsesAreListed(t *testing.T) {
	t.Parallel()
	used := map[string]bool{}
	marks := map[string]map[string]bool{} // experimental names by import path
	for _, f := range append(parseDir(t, ".", parser.SkipObjectResolution),
		parseDir(t, "internal/route", parser.SkipObjectResolution)...) {
		for _, spec := range f.Imports {
			path := strings.Trim(spec.Path.Value, `"`)
			if path != "google.golang.org/grpc" && !strings.HasPrefix(path, "google.golang.org/grpc/") {
				continue
			}
			if marks[path] == nil {
				marks[path] = experimentalNames(t, path)
			}
			if marks[path][""] {
				used[path] = true
			}
		}
		ast.Inspect(f, func(n ast.Node) bool {
			if sel, ok := n.(*ast.SelectorExpr); ok {
				if x, ok := sel.X.(*ast.Ident); ok && marks["google.golang.org/grpc"]["grpc."+sel.Sel.Name] &&
					x.Name == "grpc" {
					used["grpc."+sel.Sel.Name] = true
				}
				if method := "ClientConn." + sel.Sel.Name; marks["google.golang.org/grpc"][method] && isConn(sel.X) {
					used[method] = true
				}
			}
			return true
		})
	}
	for _, name := range slices.Sorted(maps.Keys(used)) {
		if experimental[name] == "" {
			t.Errorf("%s is experimental; add it to the list with a reason", name)
		}
	}
	for name := range experimental {
		if !used[name] {
			t.Errorf("%s is listed, but is unused or no longer experimental", name)
		}
	}
}

// isConn relies on every *grpc.ClientConn in this package being named conn.
func isConn(x ast.Expr) bool {
	switch x := x.(type) {
	case *ast.Ident:
		return x.Name == "conn"
	case *ast.SelectorExpr:
		return x.Sel.Name == "conn"
	}
	return false
}

// experimentalNames returns the experimental names of a gRPC package. "" stands for the package.
func experimentalNames(t *testing.T, path string) map[string]bool {
	t.Helper()
	pkg, err := build.Import(path, ".", build.FindOnly)
	if err != nil {
		t.Fatal(err)
	}
	names := map[string]bool{}
	mark := func(doc *ast.CommentGroup, name string) {
		if strings.Contains(doc.Text(), "EXPERIMENTAL") {
			names[name] = true
		}
	}
	for _, f := range parseDir(t, pkg.Dir, parser.ParseComments|parser.SkipObjectResolution) {
		if strings.Contains(strings.ToLower(f.Doc.Text()), "experimental") {
			names[""] = true
		}
		for _, d := range f.Decls {
			switch d := d.(type) {
			case *ast.FuncDecl:
				if d.Recv == nil {
					mark(d.Doc, f.Name.Name+"."+d.Name.Name)
				} else if star, ok := d.Recv.List[0].Type.(*ast.StarExpr); ok {
					if id, ok := star.X.(*ast.Ident); ok {
						mark(d.Doc, id.Name+"."+d.Name.Name)
					}
				}
			case *ast.GenDecl:
				for _, spec := range d.Specs {
					if ts, ok := spec.(*ast.TypeSpec); ok {
						mark(d.Doc, f.Name.Name+"."+ts.Name.Name)
						mark(ts.Doc, f.Name.Name+"."+ts.Name.Name)
					}
				}
			}
		}
	}
	return names
}

func parseDir(t *testing.T, dir string, mode parser.Mode) []*ast.File {
	t.Helper()
	entries, err := os.ReadDir(dir)
	if err != nil {
		t.Fatal(err)
	}
	var files []*ast.File
	for _, e := range entries {
		if !strings.HasSuffix(e.Name(), ".go") || strings.HasSuffix(e.Name(), "_test.go") {
			continue
		}
		f, err := parser.ParseFile(token.NewFileSet(), filepath.Join(dir, e.Name()), nil, mode)
		if err != nil {
			t.Fatal(err)
		}
		files = append(files, f)
	}
	return files
}
