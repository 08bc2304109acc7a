//go:build mutants

package main

const (
	simulation = "test/sim/simulation"
	quotaRules = "replica/internal/quota/quota.go"
	savedPlan  = "TestRegressions/"
)

func init() { patches = append(patches, progressPatches...) }

// progressPatches has a mutant for each of the simulation's checks of progress.
var progressPatches = []patch{
	{"progress: completion: a lease may use the reserve", simulation, savedPlan + "full-queue-is-never-leased", []edit{
		{quotaRules, "case r.Class == Add && excess >= 0:", `case MUTANT && excess >= 0: return false`}}},
	{"progress: state size: writes after a side effect are limited", simulation,
		savedPlan + "writes-after-side-effects-exceed-the-quota", []edit{
			{quotaRules, "case r.Class == Add && excess >= 0:", `case MUTANT && r.Class == Accepted: return true`}}},
	{"progress: state size: the target of a move reserves space", scenario,
		"TestSimultaneousMovesShareTheSpaceOfTheTarget", []edit{
			{installs, "if !space.Raise(", `if MUTANT {} else`}}},
	{"progress: order of waiters: a newcomer yields", simulation, savedPlan + "waiters-are-overtaken", []edit{
		{waitClaim, "hasLine := func(", `if MUTANT { return nil, true }`}}},
	// The first waiter's client is cut off until the others have asked the new primary. If all
	// asked at once, the scheduler could keep their order without any rank.
	{"progress: order of waiters: a rank survives a takeover", simulation, savedPlan + "first-waiter-returns-last",
		[]edit{{"internal/client/sleep.go", "if c.MayWait {", `if MUTANT { c.rank = 0 }`}}},
	{"progress: renewal: a lease is extended after an outage", simulation,
		savedPlan + "renewed-rows-expire-below-the-floor", []edit{
			{"replica/internal/timers/grace.go", "setUs := afterSteps(", `if MUTANT { return 0, false }`}}},
}
