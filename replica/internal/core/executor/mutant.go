//go:build !mutants

package executor

// disabled reports whether mutation testing (make mutants) has turned off a rule. In normal builds
// it is constant, so the compiler removes the checks.
func disabled(rule) bool { return false }
