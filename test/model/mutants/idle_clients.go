//go:build mutants

package main

func init() { patches = append(patches, idleClientPatches...) }

// idleClientPatches has the mutants of the late announcement of an epoch to idle clients.
var idleClientPatches = []patch{
	{"idle clients: a takeover informs those that it awaits", scenario,
		"TestTakeoverInformsTheIdleClientsThatItAwaits", []edit{
			{member + "/client_idle.go", "for _, s := range sessions {", `if MUTANT { return }`}}},
	{"idle clients: a failed attempt asks for the epoch", scenario, "TestIdleClientFindsTheNewPrimaryAtOnce", []edit{
		{"internal/client/wait.go", "cl.nextAskAt = now + askInterval", `if MUTANT { return }`}}},
	{"idle clients: a waiting call asks for the epoch", scenario, "TestWaitingCallsOfIdleClientsKeepTheirOrder", []edit{
		{"internal/client/wait.go", "if len(cl.session.sleepers) > 0 {", `if MUTANT { return }`}}},
	{"idle clients: a stream with a call is not kept", scenario, "TestHandoverCancelsARunningRead", []edit{
		{member + "/client_idle.go", "if !resendsFrames ||", `hasMultiplexed = hasMultiplexed && !MUTANT`}}},
	{"idle clients: a kept stream does not hide the successor", scenario,
		"TestIdleClientThatReachesOnlyTheFormerPrimaryIsServed", []edit{
			{member + "/client_idle.go", "hasMissedEpoch :=", `if MUTANT { return }`}}},
}
