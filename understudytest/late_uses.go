package understudytest

import (
	"maps"
	"slices"
)

// reportLateUses fails the test if a goroutine in the latest process of n has used the state after
// its handler had returned. The call has succeeded, so the test might not notice the lost writes.
func (c *Cluster) reportLateUses(n *node) {
	handlers := n.r.Load().Stats().Handlers // the replica's counters, by handler name
	for _, name := range slices.Sorted(maps.Keys(handlers)) {
		if handlers[name].LateUses > 0 {
			c.t.Errorf("%s: a goroutine of %s has used the state after its handler had returned, so it has read "+
				"nothing, and its writes are lost; wait for it in the handler, or use a Task", n.host, name)
		}
	}
}
