//go:build mutants

package main

func init() { patches = append(patches, seedPatches...) }

// seedPatches has the mutants of the watch with which a client with seeds follows the record.
var seedPatches = []patch{
	{"seeds: the watch delivers every record", simulation, savedPlan + "seeded-clients-outlive-a-restore", []edit{
		{"transport/seeds_watch.go", "if !record.isCached {", `if MUTANT && previous.Revision != 0 { return }`}}},
}
