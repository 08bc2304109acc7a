package simulation

import "testing"

// The fixed seeds were chosen for what their plans cover, which a slow replica would change.
func TestFixedSeedsHaveNoSlowReplica(t *testing.T) {
	for _, seed := range fixedSeeds {
		if p := Draw(seed, isLivenessSeed(seed)); p.Steady != nil {
			t.Errorf("seed %d begins with %v", seed, p.Faults[0])
		}
	}
}
