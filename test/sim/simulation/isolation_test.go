package simulation

import (
	"slices"
	"testing"
)

// A new kind of fault must not leave checkHealthyPrimary without plans that it applies to.
func TestPlansIsolateBackupsOfHealthyPrimary(t *testing.T) {
	const seeds = 1000
	n := 0
	for seed := range uint64(seeds) {
		faults := Draw(seed, isLivenessSeed(seed)).Faults
		if slices.ContainsFunc(faults, func(f Fault) bool { return f.Kind == isolate }) &&
			!slices.ContainsFunc(faults, Fault.affectsPrimary) {
			n++
		}
	}
	if n < seeds/20 {
		t.Errorf("%d of %d plans isolate backups of a healthy primary, want at least 5%%", n, seeds)
	}
}
