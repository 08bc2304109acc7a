//go:build !mutants

package orderstate

// without reports whether a rule is disabled for mutation testing. Normal builds compile it away.
func without(rule) bool { return false }
