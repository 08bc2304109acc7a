//go:build mutants

package main

const (
	ordinary    = "test/sim/ordinary"
	ordinaryRun = executor + "/ordinary_run.go"
)

func init() { patches = append(patches, ordinaryPatches...) }

// ordinaryPatches has the mutants of the rules for the run of an ordinary handler. Package
// modelcheck has those for its entry.
var ordinaryPatches = []patch{
	{"R21 outcome: a run that outlives its context loses its keys", ordinary, "TestHandlerThatOutlivesItsContext",
		[]edit{{ordinaryRun, "t.m.runs.watch(r)", `if !MUTANT {`},
			{ordinaryRun, "defer func() { // also", `}`}}},
	{"R21 outcome: a run whose context has ended is discarded", ordinary, "TestCanceledHandlerCommitsNothing", []edit{
		{ordinaryRun, "isComplete = !wasAbandoned &&", `if MUTANT { isComplete = !wasAbandoned; return }`},
		{ordinaryRun, "if err := r.awaitLogSpace(rpc)", `if MUTANT { rpc = context.WithoutCancel(rpc) }`}}},
	{"R21 outcome: a run keeps the quota", ordinary, "TestBurstOfRunsKeepsTheQuota", []edit{
		{executor + "/ordinary_outcome.go", "case !t.hasSpace(",
			`case MUTANT: outcome.Writes = t.env.Tx.TakeWrites()`}}},
	{"R21 outcome: the failure of a one-way call is ordered", ordinary, "OneWayCall.*BlocksNo",
		[]edit{{ordinaryRun, "ctx := WithCaller(&r.ctx", `if MUTANT { ordersEveryFailure = t.wake != nil }`}}},
	{"R21 outcome: a handover waits for the runs", ordinary, "TestGracefulStopLetsARunFinish", []edit{
		{executor + "/ordinary_table.go", "return len(rt.runs)", `if MUTANT { return 0 }`}}},
	{"R21 outcome: a side effect has no idempotency key", ordinary, "TestSideEffectGetsNoIdempotencyKey", []edit{
		{executor + "/ordinary_effects.go", "env.Tx.Fail(status.Errorf(", `if MUTANT { return }`}}},
	{"R21 outcome: a run makes no writing call", ordinary, "TestCallToAnotherGroupMayOnlyRead", []edit{
		{executor + "/nested_plan.go", "case plan != turn.Plan{}:", `case MUTANT:`}}},
	{"R21 outcome: a restored timer's tasks wait", ordinary, "TestRestoredTimerNeitherPaysNorPostsAgain", []edit{
		{"internal/turn/turn.go", "t.MayInventKeys = true", `if MUTANT { return }`}}},
	{"R21 outcome: a restored timer's calls wait", ordinary, "TestRestoredTimerNeitherPaysNorPostsAgain", []edit{
		{ordinaryRun, "// The handler may block, and so", `if MUTANT { r.mayHaveRun = wire.FirstRun }`}}},
	{"R21 outcome: the second lock repeats the checks of the first", simulation, "TestFixedOrdinarySeeds/sharded=true",
		[]edit{{member + "/primary_outcomes.go", "return pr.state.Last(), ", `if MUTANT { return 0, 0, nil }`},
			{executor + "/ordinary_fetch.go", "t.env.SetNow(now)", `if MUTANT { return false, nil }`}}},
	{"R21 outcome: the crash guard covers a run", ordinary, "TestOperatorSkips", []edit{
		{executor + "/turn_poison.go", "var execution Execution", `if MUTANT { return true }`}}},
}
