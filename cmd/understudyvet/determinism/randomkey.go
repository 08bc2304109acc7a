package determinism

import (
	"cmp"
	"go/ast"
	"go/token"
	"slices"
)

// evaluatedAt returns the position that orders id among the references of its function. A callee
// runs after its arguments, so it has the position of its closing parenthesis.
func evaluatedAt(id *ast.Ident, stack []ast.Node) token.Pos {
	for _, outer := range slices.Backward(stack) {
		switch outer := outer.(type) {
		case *ast.CallExpr:
			if id.Pos() < outer.Lparen {
				return outer.Rparen
			}
			return id.Pos()
		case ast.Stmt:
			return id.Pos()
		}
	}
	return id.Pos()
}

// findRandomKeys returns the calls of Task.Start that follow a call of understudy.Rand in the
// handler root. A replica uses the same rule to hold back a task after a restore. The search does
// not follow the number, which can reach the key through variables, arguments and rows.
func findRandomKeys(p *program, root string) []finding {
	s := &keySearch{program: p, visited: map[keyVisit]bool{}}
	s.visit(step{name: root})
	return s.found
}

// A keySearch passes through a handler in the order of its source, as if every branch were taken.
type keySearch struct {
	program *program
	visited map[keyVisit]bool
	randAt  string // the position of the first call of understudy.Rand so far, or ""
	found   []finding
}

// A keyVisit is a node, which has to be searched again once the handler has called Rand.
type keyVisit struct {
	name        string
	followsRand bool
}

func (s *keySearch) visit(at step) {
	v := keyVisit{at.name, s.randAt != ""}
	if s.visited[v] {
		return
	}
	s.visited[v] = true

	n := s.program.Nodes[at.name]
	path := at.path()
	if n.Interface != "" {
		for _, method := range s.program.successors(n) {
			s.visit(step{method, path})
		}
	}

	for _, r := range n.Sequence {
		switch {
		case r.isRand():
			s.randAt = cmp.Or(s.randAt, r.Position)
		case r.Name == taskStart:
			s.checkStart(r.Position, path)
		default:
			s.visit(step{r.Name, path})
		}
	}
}

func (s *keySearch) checkStart(position string, path []string) {
	isReported := slices.ContainsFunc(s.found, func(f finding) bool { return f.Position == position })
	if s.randAt == "" || isReported {
		return
	}
	what := "after understudy.Rand at " + s.randAt + ", Task.Start"
	s.found = append(s.found, finding{hazard: hazard{Kind: randomKey, What: what, Position: position}, path: path})
}
