package node

import (
	"slices"

	"github.com/understudy-rpc/understudy/election"
)

// isDisposable reports whether both this replica and the group of view use WithDevelopment.
// An operator's recovery plan takes precedence.
func (in *incarnation) isDisposable(view election.State) bool {
	return in.n.config.Development && view.Group.Development && in.plan.replaces == 0
}

// groupToReplace returns the ID of the group that this replica is to discard, or 0.
func (in *incarnation) groupToReplace(view election.State) uint64 {
	if in.isDisposable(view) && view.IsDown() {
		return view.Group.ID
	}
	return in.plan.replaces
}

// mustAwaitGroup reports whether the replica can neither join nor create the group of view yet.
func (in *incarnation) mustAwaitGroup(view election.State) bool {
	if !in.isDisposable(view) {
		return view.Group.IsZero() && in.plan.replaces == 0 &&
			(!in.m.Standing().MayDefineState() || in.defersBootstrap(view))
	}
	running := slices.ContainsFunc(view.Addressable(), func(r election.Replica) bool {
		if !view.Eligible(r) {
			return false
		}
		alive, _ := in.probeNameHolder(r)
		return alive
	})
	if view.IsDown() {
		return running || !in.m.Standing().MayDefineState() // registrations also expire while a laptop sleeps
	}
	return !running // the registrations of killed processes have yet to expire
}
