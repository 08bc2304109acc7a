//go:build mutants

package main

const (
	waiters   = "replica/internal/waiters/waiters.go"
	waitQueue = "replica/internal/waiters/queue.go"
	waitClaim = "replica/internal/waiters/claim.go"
	noneLost  = "TestRetryOnChangeLosesNoWakeUp/"
)

func init() { patches = append(patches, waitingPatches...) }

// waitingPatches has the mutants of the rules for calls and streams that wait for a change.
var waitingPatches = []patch{
	{"waiting: W1 logged wait: it is not stored under an idempotency key", scenario,
		"TestRetryOnChangeTakesOneJobPerIdempotencyKey/^0", []edit{
			{executor + "/turn_idempotency.go", "if t.reply.Retryable || t.reply.WaitMs > 0 {", `if !MUTANT {`},
			{executor + "/turn_idempotency.go", "if t.idempotent.IsMessage() && ", `}`}}},
	{"waiting: W1 logged wait: not after a side effect", scenario, "TestRetryOnChangeDoesNotRepeatEffects", []edit{
		{executor + "/turn_idempotency.go", "if t.isMessage || hasEffects {", `if MUTANT {} else`}}},
	{"waiting: W1 logged wait: not after a primary-only side effect", scenario,
		"TestRetryOnChangeDoesNotRepeatEffects", []edit{
			{executor + "/turn_primary_only.go", "if r.performed.Load() {", `if MUTANT {} else`}}},
	{"waiting: W2 registration: a read is compared afterwards", scenario, noneLost + "a_commit_races", []edit{
		{"internal/tables/watch.go", "now, owned := s.pin()", `if MUTANT { return false }`}}},
	{"waiting: W2 registration: newer reads wake the queue", scenario, noneLost + "the_woken_call", []edit{
		{waitQueue, "if q.mayPostpone() {", `if MUTANT { q.postponeOutdated() } else`}}},
	{"waiting: W2 registration: a handoff wakes few", scenario, "TestLockGrantCosts/owner/10", []edit{
		{waitQueue, "if q.mayPostpone() {", `if MUTANT { q.wakeOutdated() } else`}}},
	{"waiting: W2 registration: outdated waiters wake after a handoff", scenario, "TestWaitersForDifferentValues",
		[]edit{{waitQueue, "q.postponedAt = time.Now()", `if MUTANT { return }`}}},
	{"waiting: W3 wake-up: a late call wakes more", scenario, noneLost + "the_woken_clients", []edit{
		{waitClaim, "c.timer = time.AfterFunc(", `if MUTANT { c.queue = nil }`}}},
	{"waiting: W6 rank: a call keeps it", scenario, "TestWaitersKeepTheirOrderAcrossAFailover", []edit{
		{"internal/client/sleep.go", "if c.MayWait {", `if MUTANT { c.rank = 0 }`}}},
	{"waiting: W6 rank: a new primary gathers", scenario, "TestWaitersKeepTheirOrderIfTheLockIsFree", []edit{
		{waitClaim, "if c.gathers && c.table.gathered != nil {", `if MUTANT {} else`}}},
	{"waiting: W6 rank: a newcomer yields", scenario, "TestNewcomersDoNotStarveAWaiter/1ms", []edit{
		{waitClaim, "hasLine := func(", `if MUTANT { return nil, true }`}}},
	{"waiting: W6 rank: not to calls that keep failing", scenario, "TestWaitersThatKeepFailing", []edit{
		{waitClaim, "c.hasFailed = true", `if MUTANT { c.failures.last = 0 }`}}},
	{"waiting: W3 wake-up: a move wakes", scenario, "TestRetryOnChangeFollowsADrainedSlot", []edit{
		{waiters, "for key, q := range t.queues {", `if MUTANT { return }`}}},
	{"waiting: W4 notices: one may precede its reply", scenario, noneLost + "the_notice", []edit{
		{"internal/client/sleep.go", "if c.MayWait {", `if MUTANT { c.woken = false }`}}},
	{"waiting: W4 notices: a new stream wakes all", scenario, noneLost + "the_connection", []edit{
		{"internal/client/sleep.go", "for id := range s.sleepers {", `if MUTANT { return }`}}},
	{"waiting: W5 ordered resumption: a new primary checks the streams", scenario, "TestWaitSurvives/failover", []edit{
		{executor + "/effect_leader.go", "for _, st := range m.streams.all() {", `if MUTANT { return }`}}},
	{"waiting: W5 ordered resumption: a restored handler sees the former rows", scenario, "TestWaitSurvives/join",
		[]edit{{executor + "/stream_wait.go", "if len(undo) == 0 ||", `if MUTANT { undo = nil }`}}},
	{"waiting: W5 ordered resumption: a restored handler leaves the former rows", scenario,
		"TestRestoredScanContinuesInTheCurrentRows", []edit{
			{executor + "/stream_wait.go", "st.turn.Tx.Use(current)", `if MUTANT { current = past }`}}},
	{"waiting: W5 ordered resumption: checkpoints have the deadlines", scenario, "TestWaitSurvives/cold", []edit{
		{executor + "/stream_resume.go", "c.wait.deadline = cmp.Or(",
			`if MUTANT { c.wait.deadline = noDeadline; continue }`}}},
}
