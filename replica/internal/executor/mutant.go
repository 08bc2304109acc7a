//go:build !mutants

package executor

// without says whether a rule is taken away, to see that a test notices (make mutants). It is not,
// and the compiler knows.
func disabled(rule) bool { return false }
