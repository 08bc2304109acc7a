package simulation

import (
	"testing"
	"time"
)

func TestStoreOutageAloneFailsNoCall(t *testing.T) {
	for seed := range uint64(1000) {
		if p := Draw(seed, isLivenessSeed(seed)); p.OutageOnly && p.HealAt > 3*time.Second {
			_, found := runAndCheck(t, p, nil)
			for _, f := range found {
				t.Errorf("seed %d: %v", seed, f)
			}
			return
		}
	}
	t.Error("no plan has a long outage of the store as its only fault")
}
