//go:build !mutants

package modelcheck

import "github.com/understudy-rpc/understudy/orderstate"

// without reports whether a rule is disabled. That requires the mutants build tag.
func without(rule) bool { return false }

// mutated disables the Valid checks, so that a mutant must be caught by its observable effect.
const mutated = false

func deleteSent(*orderstate.Source) {}
