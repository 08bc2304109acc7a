// Package determinism defines an Analyzer that finds nondeterminism in replicated gRPC handlers:
// clocks, randomness, goroutines, blocking waits, and map order that reaches a reply or the state.
//
// It starts where a service is registered, skips read-only and primary-only methods, and follows
// calls across packages. The comment "//understudy:ignore reason" excludes the statement or
// function on the same or the next line.
package determinism

import (
	"fmt"
	"go/ast"
	"go/token"
	"strings"

	"golang.org/x/tools/go/analysis"
)

// Analyzer reports each finding once per registering package, with a call path and a remedy.
var Analyzer = &analysis.Analyzer{
	Name:      "determinism",
	Doc:       "report nondeterministic code that replicated gRPC handlers can reach",
	FactTypes: []analysis.Fact{new(program)},
	Run:       run,
}

func run(pass *analysis.Pass) (any, error) {
	p := newProgram()
	for _, imported := range pass.Pkg.Imports() {
		if dep := new(program); pass.ImportPackageFact(imported, dep) {
			p.merge(dep)
		}
		p.Replicated = p.Replicated || imported.Path() == replicaPackage
	}
	p.addServices(pass)
	if !isTrusted(pass) {
		p.addDeclarations(pass)
		s := &scanner{Pass: pass, program: p, local: map[string]token.Pos{}}
		s.scanPackage()
		p.prune()
		s.report()
	}
	pass.ExportPackageFact(p)
	return nil, nil
}

// report reports the hazards that the package's registered handlers reach.
func (s *scanner) report() {
	visited := map[string]bool{}
	for _, call := range s.registrations {
		for _, h := range s.program.handlers(s.Pass, call) {
			s.program.walk(h.function, visited, func(found hazard, path []string) {
				s.reportHazard(call, h.method, found, path)
			})
		}
	}
}

// reportHazard reports a hazard where it is, or at the registration if it is in another package.
func (s *scanner) reportHazard(registration ast.Node, method string, h hazard, path []string) {
	pos, isLocal := s.local[h.Position]
	what := h.What
	if !isLocal {
		pos = registration.Pos()
		what = what + " at " + h.Position
	}
	s.Report(analysis.Diagnostic{Pos: pos, Category: string(h.Kind), Message: fmt.Sprintf(
		"%s in replicated method %s: %s\n\tpath: %s\n\tremedy: %s",
		h.Kind, method, what, strings.Join(path, " -> "), remedies[h.Kind])})
}
