//go:build mutants

package orderstate

// Without is the label of the disabled rule. It exists only with the mutants build tag.
var Without string

func without(r rule) bool { return string(r) == Without }

// DeleteSent empties pendingRemoteOrder after a send, as a literal reading of FIG. 8 would.
func (s *Source) DeleteSent() { s.pendingRemoteOrder.drop(s.pendingRemoteOrder.len()) }
