package workload

import "testing"

func TestOrdinary(t *testing.T) {
	t.Chdir("..") // the part fetch runs ./fetch
	checkSections(t, "ordinary", runBriefly(t, Ordinary, "-rounds 1 -window 400ms"))
}
