package determinism

import (
	"go/ast"
	"go/token"
	"go/types"
	"regexp"
	"slices"
	"strings"
)

// globalOwner is the Key of a write to a global variable.
const globalOwner = "global"

// stateWrite returns the hazard that n is if it may change memory that outlives a call. Its Key is
// globalOwner, or the type of the receiver through which n writes. Only package main can tell
// whether such a receiver outlives the call; see program.isState.
//
// Other modules and generated code do not count, because their writes go to caches and messages.
func (s *scanner) stateWrite(n ast.Node) hazard {
	if !isOwn(s.Pass) || s.isGenerated {
		return hazard{}
	}

	var targets []ast.Expr
	var isIndirect bool
	switch n := n.(type) {
	case *ast.AssignStmt:
		targets = n.Lhs
	case *ast.IncDecStmt:
		targets = []ast.Expr{n.X}
	case *ast.CallExpr:
		if target := s.changedBy(n); target != nil {
			targets = []ast.Expr{target}
			isIndirect = isReference(s.TypesInfo.TypeOf(target))
		}
	}

	for _, target := range targets {
		if owner := s.ownerOf(target, isIndirect); owner != "" {
			return hazard{Kind: outsideState, What: "write to " + types.ExprString(target), Key: owner}
		}
	}
	return hazard{}
}

// mutating matches the builtins that change their first argument, and the functions and methods of
// sync/atomic and sync.Map that change their operand.
var mutating = regexp.MustCompile(`^(clear|copy|delete|Add|And|Clear|Compare|Delete|LoadAnd|LoadOr|Or|Store|Swap)`)

// changedBy returns the operand that a builtin, an atomic operation or a method of sync.Map
// changes, or nil.
func (s *scanner) changedBy(call *ast.CallExpr) ast.Expr {
	f := callee(s.Pass, call)
	if f == nil || !mutating.MatchString(f.Name()) {
		return nil
	}

	name := nameOf(f)
	if _, isBuiltin := f.(*types.Builtin); isBuiltin || strings.HasPrefix(name, "sync/atomic.") {
		return call.Args[0]
	}

	isMethod := strings.HasPrefix(name, "(*sync/atomic.") || strings.HasPrefix(name, "(*sync.Map).")
	if method, ok := call.Fun.(*ast.SelectorExpr); ok && isMethod {
		return method.X
	}
	return nil
}

// ownerOf returns the Key for a write to e, or "" if e belongs to the call. If isIndirect is set,
// the write changes memory that e refers to, so it does not matter whether e is a copy.
func (s *scanner) ownerOf(e ast.Expr, isIndirect bool) string {
	switch e := ast.Unparen(e).(type) {
	case *ast.StarExpr:
		return s.ownerOf(e.X, true)
	case *ast.UnaryExpr:
		if e.Op == token.AND {
			return s.ownerOf(e.X, false)
		}
	case *ast.IndexExpr:
		return s.ownerOf(e.X, isIndirect || isReference(s.TypesInfo.TypeOf(e.X)))
	case *ast.SelectorExpr:
		if field, ok := s.TypesInfo.Selections[e]; ok {
			return s.ownerOf(e.X, isIndirect || field.Indirect())
		}
		return s.ownerOf(e.Sel, isIndirect) // a variable of another package
	case *ast.Ident:
		if v, ok := s.TypesInfo.Uses[e].(*types.Var); ok {
			return s.ownerOfVariable(v, isIndirect)
		}
	}
	return ""
}

func (s *scanner) ownerOfVariable(v *types.Var, isIndirect bool) string {
	switch {
	case v.Kind() == types.PackageVar:
		return globalOwner
	case v.Kind() == types.RecvVar && isIndirect:
		return typeName(v.Type())
	case v.Kind() == types.LocalVar && isIndirect:
		// For example, account := s.accounts[id] is followed by account.Balance++.
		if origin := s.originOf(v); origin != nil {
			return s.ownerOf(origin, true)
		}
	}
	return ""
}

// originOf returns the expression that initializes a local variable or that it ranges over, or nil.
func (s *scanner) originOf(v *types.Var) ast.Expr {
	defines := func(e ast.Expr) bool {
		id, _ := e.(*ast.Ident)
		return s.TypesInfo.Defs[id] == v
	}

	for n := range ast.Preorder(s.decl) {
		switch n := n.(type) {
		case *ast.AssignStmt:
			if i := slices.IndexFunc(n.Lhs, defines); i >= 0 {
				return n.Rhs[min(i, len(n.Rhs)-1)]
			}
		case *ast.RangeStmt:
			if defines(n.Value) {
				return n.X
			}
		}
	}
	return nil
}

func isReference(t types.Type) bool {
	switch t.Underlying().(type) {
	case *types.Map, *types.Pointer, *types.Slice:
		return true
	}
	return false
}

// typeName returns the name of a named type or of a pointer to one, without type arguments. It
// returns "" for any other type.
func typeName(t types.Type) string {
	if pointer, ok := types.Unalias(t).(*types.Pointer); ok {
		t = pointer.Elem()
	}
	named, ok := types.Unalias(t).(*types.Named)
	if !ok || named.Obj().Pkg() == nil {
		return ""
	}
	return named.Obj().Pkg().Path() + "." + named.Obj().Name()
}

// addStateType records that a value of type t, and whatever it contains, outlives the calls.
func (s *scanner) addStateType(t types.Type) {
	switch t := types.Unalias(t).(type) {
	case *types.Named:
		name := typeName(t)
		if name != "" && !s.program.StateTypes[name] {
			s.program.StateTypes[name] = true
			s.addStateType(t.Underlying())
		}
	case *types.Struct:
		for field := range t.Fields() {
			s.addStateType(field.Type())
		}
	case interface{ Elem() types.Type }:
		s.addStateType(t.Elem())
	}
}

// isState reports whether the Key of a write outlives the calls: it is a global variable, or a type
// that a service or a global variable contains, or that implements an interface which they contain.
func (p *program) isState(owner string) bool {
	if owner == globalOwner || p.StateTypes[owner] {
		return true
	}
	for name := range p.StateTypes {
		if signatures := p.Interfaces[name]; len(signatures) > 0 && p.Types[owner].has(signatures) {
			return true
		}
	}
	return false
}
