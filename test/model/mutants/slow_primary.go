//go:build mutants

package main

func init() { patches = append(patches, slowPrimaryPatches...) }

// slowPrimaryPatches has the mutants of the slow primary rule, none of which affects safety.
var slowPrimaryPatches = []patch{
	{"R20 slow primary: a rival that stalls as often clears it", scenario,
		"TestNoHandoverUnlessOnlyThePrimaryIsSlow/all_stall", []edit{
			{membership + "/race.go", "if lost < max(required,", `if MUTANT { won = 0 }`}}},
	{"R20 slow primary: a majority suffices", scenario, "TestSlowBackupAmongFourDoesNotHideSlowPrimary", []edit{
		{membership + "/race.go", "if 2*blaming <= replicas {", `if MUTANT && blaming < replicas-1 { return 0 }`}}},
	{"R20 slow primary: a handover needs quorum commit", scenario, "TestStatusNamesSlowPrimary", []edit{
		{membership + "/race.go", "return tr.IsPrimarySlow() &&", `if MUTANT { return tr.IsPrimarySlow() }`}}},
	{"R20 slow primary: the role does not circle", scenario, "TestRoleDoesNotCircle", []edit{
		{membership + "/race.go", "if now >= h.until {", `if MUTANT { return false }`}}},
}
