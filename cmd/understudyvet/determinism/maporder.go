package determinism

import (
	"go/ast"
	"go/token"
	"go/types"
	"slices"
	"strings"
)

// mapLoop is a range statement over a map.
type mapLoop struct {
	*scanner
	stmt *ast.RangeStmt
}

// dependsOnOrder estimates whether the order of iteration has an effect that outlasts the loop.
func (l mapLoop) dependsOnOrder() (depends bool) {
	ast.PreorderStack(l.stmt.Body, nil, func(n ast.Node, stack []ast.Node) bool {
		switch n := n.(type) {
		case *ast.IfStmt:
			return !l.selectsOneKey(n) && !findsExtreme(n)
		case *ast.AssignStmt:
			for i, to := range n.Lhs {
				depends = depends || l.assignmentDepends(n, to, n.Rhs[min(i, len(n.Rhs)-1)])
			}
		case *ast.ReturnStmt:
			leavesLoop := !slices.ContainsFunc(stack, is[*ast.FuncLit])
			if leavesLoop {
				depends = depends || l.usesElement(n) || l.changesElements()
			}
		case *ast.BranchStmt:
			mayLeaveLoop := n.Label != nil || !slices.ContainsFunc(stack, isBreakable)
			if n.Tok == token.BREAK && mayLeaveLoop {
				depends = depends || l.changesElements()
			}
		case *ast.SendStmt:
			sharesChannel := !l.usesElement(n.Chan)
			if sharesChannel {
				depends = depends || l.usesElement(n.Value)
			}
		case *ast.CallExpr:
			if l.isTelemetry(n) {
				return false
			}
			depends = depends || l.callDepends(n, is[*ast.ExprStmt](stack[len(stack)-1]))
		}
		return true
	})
	return depends
}

// usesElement reports whether n mentions a variable of the current iteration.
func (l mapLoop) usesElement(n ast.Node) bool {
	return contains(n, func(n ast.Node) bool {
		id, _ := n.(*ast.Ident)
		v, ok := l.TypesInfo.ObjectOf(id).(*types.Var)
		return ok && v.Pkg() == l.Pkg && l.stmt.Pos() <= v.Pos() && v.Pos() < l.stmt.End()
	})
}

// changesElements reports whether leaving the loop early would leave only some elements changed.
func (l mapLoop) changesElements() bool {
	isElement := func(e ast.Expr) bool { return !is[*ast.Ident](e) && l.usesElement(e) }
	return contains(l.stmt.Body, func(n ast.Node) bool {
		a, ok := n.(*ast.AssignStmt)
		assignsElement := ok && slices.ContainsFunc(a.Lhs, isElement)
		return assignsElement || l.callsBuiltin(n, "delete", "append")
	})
}

// usesCounter reports whether e mentions a variable in which the loop accumulates.
func (l mapLoop) usesCounter(e ast.Expr) bool {
	return contains(l.stmt.Body, func(n ast.Node) bool {
		var counter ast.Expr
		if step, ok := n.(*ast.IncDecStmt); ok {
			counter = step.X
		} else if a, ok := n.(*ast.AssignStmt); ok && (a.Tok == token.ADD_ASSIGN || a.Tok == token.SUB_ASSIGN) {
			counter = a.Lhs[0]
		}
		return counter != nil && !l.usesElement(counter) && mentions(e, counter)
	})
}

func (l mapLoop) assignmentDepends(a *ast.AssignStmt, to, value ast.Expr) bool {
	index, isIndex := to.(*ast.IndexExpr)
	switch {
	case types.ExprString(to) == "_" || l.TypesInfo.TypeOf(to) == nil: // nil in a type switch
		return false
	case l.usesElement(to):
		if l.usesCounter(value) {
			return true
		}
		return isIndex && l.invertsMap(index, value)
	case !l.usesElement(value) || l.commutes(a.Tok, to, value):
		return false
	case isIndex:
		to = index.X
	}
	return !l.isSortedAfter(to, l.stmt) && !l.isOnlyLogged(to, a)
}

// invertsMap matches "inverse[value] = key". Of several keys with the same value, the last one
// wins.
func (l mapLoop) invertsMap(to *ast.IndexExpr, assigned ast.Expr) bool {
	if l.usesElement(to.X) || l.stmt.Key == nil || l.stmt.Value == nil {
		return false
	}

	isIndexedByValue := !mentions(to, l.stmt.Key) && mentions(to, l.stmt.Value)
	return isIndexedByValue && mentions(assigned, l.stmt.Key)
}

// commutes reports whether an assignment accumulates a result that is the same in any order.
// Floating-point sums are not.
func (l mapLoop) commutes(op token.Token, to, value ast.Expr) bool {
	if l.callsBuiltin(value, "min", "max") {
		return mentions(value, to)
	}
	if binary, ok := value.(*ast.BinaryExpr); ok && op == token.ASSIGN && equal(binary.X, to) {
		op = binary.Op
	}
	t, ok := l.TypesInfo.TypeOf(to).Underlying().(*types.Basic)
	return ok && t.Info()&(types.IsInteger|types.IsBoolean) != 0 && op != token.ASSIGN
}

// callDepends reports whether a call passes the element to something that all iterations share,
// such as a stream or a hash, or draws a random number for it.
func (l mapLoop) callDepends(call *ast.CallExpr, isStatement bool) bool {
	f := callee(l.Pass, call)
	if f == nil || f.Pkg() == nil || l.usesElement(call.Fun) || strings.Contains(nameOf(f), rootPackage+".Table[") {
		return false
	}
	if within(f.Pkg().Path(), "math/rand") {
		return true
	}
	forEffect := isStatement || strings.HasPrefix(f.Name(), "Send") || strings.HasPrefix(f.Name(), "Write")
	return forEffect && l.usesElement(call) && !l.discardsOrder(call)
}

// selectsOneKey matches "if key == x".
func (l mapLoop) selectsOneKey(n *ast.IfStmt) bool {
	c, ok := n.Cond.(*ast.BinaryExpr)
	if !ok || n.Else != nil || c.Op != token.EQL || l.stmt.Key == nil {
		return false
	}

	selects := func(key, x ast.Expr) bool { return equal(key, l.stmt.Key) && !l.usesElement(x) }
	return selects(c.X, c.Y) || selects(c.Y, c.X)
}

// findsExtreme matches "if x > best { best = x }".
func findsExtreme(n *ast.IfStmt) bool {
	c, ok := n.Cond.(*ast.BinaryExpr)
	if !ok || n.Else != nil || len(n.Body.List) != 1 {
		return false
	}
	if c.Op != token.LSS && c.Op != token.GTR {
		return false
	}

	a, ok := n.Body.List[0].(*ast.AssignStmt)
	return ok && len(a.Lhs) == 1 && mentions(c, a.Lhs[0]) && (equal(c.X, a.Rhs[0]) || equal(c.Y, a.Rhs[0]))
}

// isSortedAfter reports whether the current function sorts e after the given statement.
func (s *scanner) isSortedAfter(e ast.Expr, after ast.Node) bool {
	return contains(s.decl, func(n ast.Node) bool {
		return n.Pos() >= after.End() && s.discardsOrder(n) && mentions(n, e)
	})
}

// discardsOrder reports whether n is a call that sorts its argument, or builds a map from it.
func (s *scanner) discardsOrder(n ast.Node) bool {
	f := callee(s.Pass, n)
	return f != nil && f.Pkg() != nil && (f.Pkg().Path() == "sort" || strings.HasPrefix(foldName(f.Name()), "sort") ||
		nameOf(f) == "maps.Collect" || nameOf(f) == "maps.Insert")
}

func (s *scanner) callsBuiltin(n ast.Node, names ...string) bool {
	f, ok := callee(s.Pass, n).(*types.Builtin)
	return ok && slices.Contains(names, f.Name())
}

func isBreakable(n ast.Node) bool {
	return is[*ast.ForStmt](n) || is[*ast.RangeStmt](n) || is[*ast.CaseClause](n) || is[*ast.CommClause](n)
}

func is[T ast.Node](n ast.Node) bool {
	_, ok := n.(T)
	return ok
}

func equal(a, b ast.Expr) bool { return types.ExprString(a) == types.ExprString(b) }

func mentions(root ast.Node, e ast.Expr) bool {
	return contains(root, func(n ast.Node) bool {
		other, ok := n.(ast.Expr)
		return ok && equal(other, e)
	})
}
