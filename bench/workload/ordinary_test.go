package workload

import "testing"

func TestOrdinary(t *testing.T) {
	all := runBriefly(t, Ordinary, "-rounds 1 -window 400ms")
	for _, name := range []string{
		"ordinary_hops", "ordinary_trivial_allocs_x_deterministic", "ordinary_large_allocs_x_deterministic",
		"ordinary_large_cpu_x_deterministic", "ordinary_large_primary_cpu_x_deterministic",
	} {
		all.get(name)
	}
	if err := all.checkComplete(); err != nil {
		t.Error(err)
	}
}
