package workload

import "testing"

func TestOrdinary(t *testing.T) {
	checkSections(t, "ordinary", runBriefly(t, Ordinary, "-rounds 1 -window 400ms"))
}
