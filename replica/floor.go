package replica

import (
	"slices"

	"github.com/understudy-rpc/understudy/election"
)

// keepsFormer reports whether the primary of view must stay in the in-sync set when it is replaced.
// That is so if too few replicas remain to acknowledge writes: its journal then stays one of the
// copies that MinInSync promises. Only the replicas named in responsive count, because a
// registration outlives its process.
func (in *incarnation) keepsFormer(view election.State, responsive []string) bool {
	remaining := 0
	for _, r := range view.Replicas {
		if r.Name != view.Primary.Name && view.MayStand(r) && slices.Contains(responsive, r.Name) {
			remaining++
		}
	}
	return in.r.hasJournal() && max(remaining, 1) < in.r.config.minInSync
}

// retainedIncarnation returns the earlier incarnation of this replica that is still in the in-sync
// set, if there is one.
func (in *incarnation) retainedIncarnation() (uint64, bool) {
	for _, m := range in.m.View().InSync {
		if m.Name == in.self.Name && m != in.self {
			return m.Incarnation, true
		}
	}
	return 0, false
}
