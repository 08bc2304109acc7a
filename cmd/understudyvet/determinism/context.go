package determinism

import (
	"go/ast"
	"go/types"
	"strings"
)

const (
	metadataPackage = grpcPackage + "/metadata"
	fromIncoming    = metadataPackage + ".FromIncomingContext"

	// replicatedInterceptors is the node of all arguments of the options that add them.
	replicatedInterceptors = "replicated interceptors"
)

// contextUse returns the hazard that n is if it reads a value or a header from a context, or adds a
// value to one. Its Key identifies that value or header. code is the function that contains n.
func (s *scanner) contextUse(n, code ast.Node) hazard {
	if key := s.metadataKey(n); key != nil && s.calls(code, fromIncoming) {
		return s.headerLookup(key)
	}

	call, ok := n.(*ast.CallExpr)
	if !ok {
		return hazard{}
	}
	switch name := calleeName(s.Pass, call); {
	case name == "(context.Context).Value":
		key := call.Args[len(call.Args)-1]
		return hazard{Kind: contextValue, What: "Value(" + types.ExprString(key) + ")", Key: s.contextKey(key)}
	case name == "context.WithValue" && len(call.Args) == 3:
		return hazard{Kind: addedValue, Key: s.contextKey(call.Args[1])}
	case name == metadataPackage+".ValueFromIncomingContext" && len(call.Args) == 2:
		return s.headerLookup(call.Args[1])
	case name == fromIncoming:
		// If the function does not look into the metadata itself, it passes it to other code.
		if !contains(code, func(n ast.Node) bool { return s.metadataKey(n) != nil }) {
			return hazard{Kind: header, What: "metadata.FromIncomingContext", Key: unknownName}
		}
	}
	return hazard{}
}

// metadataKey returns k if n is md.Get(k) or md[k] for a metadata.MD, and otherwise nil.
func (s *scanner) metadataKey(n ast.Node) ast.Expr {
	switch n := n.(type) {
	case *ast.CallExpr:
		if calleeName(s.Pass, n) == "("+metadataPackage+".MD).Get" {
			return n.Args[len(n.Args)-1]
		}
	case *ast.IndexExpr:
		if t := s.TypesInfo.TypeOf(n.X); t != nil && t.String() == metadataPackage+".MD" {
			return n.Index
		}
	}
	return nil
}

func (s *scanner) calls(code ast.Node, function string) bool {
	return contains(code, func(n ast.Node) bool { return calleeName(s.Pass, n) == function })
}

func (s *scanner) headerLookup(key ast.Expr) hazard {
	return hazard{Kind: header, What: "lookup of " + types.ExprString(key),
		Key: strings.ToLower(constantString(s.Pass, key))}
}

// contextKey identifies the key of a context value: by its global variable if it is one, and
// otherwise by its type and any constant value.
func (s *scanner) contextKey(key ast.Expr) string {
	if v, ok := objectOf(s.Pass, key).(*types.Var); ok && v.Kind() == types.PackageVar {
		return nameOf(v)
	}

	info := s.TypesInfo.Types[key]
	if info.Value != nil {
		return types.TypeString(info.Type, nil) + " " + info.Value.ExactString()
	}
	return types.TypeString(info.Type, nil)
}

// A handlerContext is what a writing handler that is not ordinary finds in its context.
type handlerContext struct {
	values  map[string]bool // by contextKey
	headers map[string]bool
}

// handlerContext returns the headers that the program lists, and the values that its writing
// handlers and replicated interceptors add themselves.
func (p *program) handlerContext() handlerContext {
	c := handlerContext{values: map[string]bool{}, headers: map[string]bool{}}
	for name := range p.Headers {
		c.headers[name] = true
	}

	w := newWalker(p, enterSideEffects)
	addValues := func(h hazard) bool {
		if h.Kind == addedValue {
			c.values[h.Key] = true
		}
		return false
	}
	w.walk(replicatedInterceptors, addValues)

	for _, r := range p.Roots {
		if m := p.modeOf(r); m == deterministic || m == primaryOnly {
			w.walk(r.Function, addValues)
		}

		// The replicas log the header that holds the key of a stream.
		if key := p.Keys[r.Name]; r.Kind == streamingMethod && key != unknownName {
			c.headers[strings.ToLower(key)] = true
		}
	}
	return c
}

// lacks reports whether h looks for something that c does not have.
func (c handlerContext) lacks(h hazard) bool {
	switch {
	case h.Kind == contextValue:
		return !c.values[h.Key]
	case h.Kind == header && h.Key == unknownName:
		return len(c.headers) == 0
	case h.Kind == header:
		return h.Key != "idempotency-key" && !c.headers[h.Key] && !c.headers[unknownName]
	}
	return h.Kind == peerLookup
}
