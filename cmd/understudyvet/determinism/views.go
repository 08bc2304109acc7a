package determinism

import (
	"go/ast"
	"slices"
	"strings"
)

// reportViews reports the hazards in the functions of the package's views, which are its computed
// indexes and sums. Every replica calls such a function, at other times, so it must be
// deterministic even if the service's handlers are ordinary, and run only at the primary.
func (s *scanner) reportViews() {
	// The walker searches the call graph. It also enters the functions passed to
	// understudy.SideEffect, because that replicates their results only in a handler.
	w := newWalker(s.program, enterSideEffects)
	// s.views has the calls that declare a view, and argumentNode names the function that one
	// passes.
	for _, call := range s.views {
		for _, found := range w.walk(s.argumentNode(call), hazard.isNondeterministic) {
			// The usual remedy for a clock or a random number needs a handler's context, which a
			// view lacks. The remedies for these three kinds need none, so they stay.
			if !slices.Contains([]kind{mapOrder, marshaledMap, unstableText}, found.Kind) {
				found.remedy = viewRemedy
			}
			s.reportFinding(call.Pos(), "the function of a view", found)
		}
	}
}

const viewRemedy = "compute the value in the handler and store it in the row; " +
	"to select rows by the current time, sort by a stored time and pass understudy.Before"

// scanOptions lists the functions that return an understudy.ScanOption.
var scanOptions = []string{"Equal", "After", "Before", "Reverse"}

// checkScanOptions reports an option of a table scan that has no effect, because a later option of
// the same kind replaces it. For example, Equal(a), Equal(b) does not mean Equal(a, b).
func (s *scanner) checkScanOptions(call *ast.CallExpr) {
	// Check only the user's module, and only calls of the library's methods, such as Table.Scan.
	if !isOwn(s.Pass) || !strings.HasPrefix(calleeName(s.Pass, call), "(*"+rootPackage+".") {
		return
	}

	for i, arg := range call.Args {
		name := calleeName(s.Pass, ast.Unparen(arg))
		option, isOurs := strings.CutPrefix(name, rootPackage+".")
		if !isOurs || !slices.Contains(scanOptions, option) {
			continue
		}

		isSame := func(later ast.Expr) bool { return calleeName(s.Pass, ast.Unparen(later)) == name }
		// isIgnored reports whether the line has an understudy:ignore comment.
		if slices.ContainsFunc(call.Args[i+1:], isSame) && !s.isIgnored(arg) {
			s.Reportf(arg.Pos(), "understudy.%s has no effect, because the scan has a later one\n\tremedy: %s",
				option, "keep one; for several fields of an index, pass all values to it, as in Equal(a, b)")
		}
	}
}
