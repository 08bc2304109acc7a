//go:build mutants

package main

const (
	moves    = "replica/internal/duty/move/move.go"
	exports  = "replica/internal/duty/move/export.go"
	installs = "replica/internal/duty/move/install.go"

	ownerServes  = "TestSlotsAreServedOnlyByTheirOwner"
	earlierMoves = "TestSlotsIgnoreCallsOfEarlierMoves"
	cedeWaits    = "TestSlotsCedeWaitsOnlyForItsTurns/Run"
)

func init() { patches = append(patches, slotPatches...) }

// slotPatches has the mutants of the rules that replicas follow in a sharded service.
var slotPatches = []patch{
	{"shards: M1 one root", scenario, "TestSlotsRequireOneRoot", []edit{
		{"internal/slot/slot.go", "if Root(key) != Root(keys[0]) {", `if MUTANT { break }`}}},
	{"shards: M2 ownership: it is checked in the turn, not on arrival", scenario, cedeWaits, []edit{
		{executor + "/turn.go", "if t.isInput() {\n\t\tt.bindInput()", `if MUTANT { t.owned = m.app.owned() }`},
		{executor + "/turn.go", "t.owned = t.m.app.owned()", `if !MUTANT {`},
		{executor + "/turn.go", "t.moved = t.m.app.checkSlot(", `}`}}},
	{"shards: M2 ownership: reads check it", scenario, ownerServes, []edit{
		{"internal/tables/tx.go", "tx.view = view", `if MUTANT { owned = nil }`}}},
	{"shards: M2 ownership: timers check it", scenario, "TestSlotsCededDataIsFrozen", []edit{
		{"internal/tables/builtin.go", "return owned == nil || IsGroupTable(", `if MUTANT { return true }`}}},
	{"shards: M2 ownership: keyless calls see only owned slots", scenario, "TestSlotsLimitKeylessCalls", []edit{
		{"internal/tables/tx.go", "tx := s.Begin(protocol, keys)", `if MUTANT { owned = nil }`}}},
	{"shards: M3 logged Moved: it is not a rejection", scenario, "TestSlotsRetryGetsTheLoggedReply/moved", []edit{
		{executor + "/turn.go", "return nil // the reply must be logged", `if MUTANT { return err }`}}},
	{"shards: M3 logged Moved: duplicates are recognized first", scenario,
		"TestSlotsRetryGetsTheLoggedReply/executed", []edit{
			{executor + "/shard.go", "func scopeOf(", `func (a *App) CheckOwner(m *Method, request []byte) error {
			keys, _ := m.Keys(request); return a.checkSlot(a.owned(), keys) }`},
			{"replica/internal/core/frontend/unary.go", "m.Stats.Duplicates.Add(1)",
				`if err := m.Executor.App().CheckOwner(method, payload); MUTANT && err != nil {
				return result{}, err }`}}},
	{"shards: M5 durable move: Cede waits for parked turns", scenario, cedeWaits, []edit{
		{moves, "unlock, err := sh.app.Locks().LockSlots(", `if MUTANT { return f() }`}}},
	{"shards: M5 durable move: Cede aborts streams", scenario, "TestSlotsCedeAbortsItsStreams", []edit{
		{moves, "if err := sh.pr.AbortMovingStreams(", `if MUTANT {} else`}}},
	{"shards: M5 durable move: Cede is stable", scenario, "TestSlotsCallsWaitForTheBackups/cede", []edit{
		{moves, "return sh.pr.AwaitStable(ctx, sh.m.LastShardUpdate())",
			`if MUTANT && sh.app.ShardStatus().Ceded > 0 { return nil }`}}},
	{"shards: M5 durable move: Get is stable", scenario, "TestSlotsCallsWaitForTheBackups/get", []edit{
		{moves, "if err := sh.awaitDurable(ctx); err != nil {", `if MUTANT {} else`}}},
	{"shards: M5 durable move: Install is stable", scenario, "TestSlotsCallsWaitForTheBackups/install", []edit{
		{installs, "if _, err := in.proceed(ctx, installed);",
			`if MUTANT { _, err := in.proceed(ctx, installed); return err }`}}},
	{"shards: M5 durable move: an asynchronous journal syncs it", scenario,
		"TestSlotsSurviveFaultAfterEachStep/^async", []edit{
			{"replica/internal/wal/writer.go", "return needed", `if MUTANT { return false }`}}},
	{"shards: M5 durable move: a failed journal refuses it", scenario,
		"TestPrimaryWithFailedJournalRefusesToChangeSlots", []edit{
			{member + "/primary_propose.go", "case pr.m.refusesWrites:",
				`case MUTANT && pr.m.journalFailed: return nil`}}},
	{"shards: M5 durable move: timers move", scenario, "TestSlotsTimersFireOnceAtTheOwner", []edit{
		{"internal/tables/slots.go", "if IsGroupTable(table) {", `if MUTANT && IsTimerTable(table) { continue }`}}},
	{"outbox: a backup deletes a call after the step that posted it", scenario,
		"TestSlowBackupDoesNotResurrectADeliveredCall", []edit{
			{executor + "/turn_dispatcher.go", "if k := m.prerequisite(e, c);",
				`if MUTANT && c.GetCaller() != nil {} else`}}},
	{"outbox: a move waits for open tickets", scenario, "TestMoveWaitsForOneWayCallsInFlight", []edit{
		{nested + "/outbox.go", "for id := range s.caller.tickets {", `if MUTANT { return false }`}}},
	{"outbox: the generation orders the calls", scenario, "TestOutboxKeepsItsOrderAcrossMoves", []edit{
		{nested + "/outbox.go", "key := fmt.Sprintf(", `if MUTANT { p.Generation = 0 }`}}},
	{"outbox: a save pauses the delivery", scenario, "TestShardsSaveIsAConsistentCut", []edit{
		{moves, "return sh.app.IsOwnService(target)", `if MUTANT { return false }`}}},
	{"outbox: a save confirms its pauses", scenario, "TestShardsSaveFailsIfAPrimaryChanges", []edit{
		{"internal/mover/save.go", "if err := m.confirmPause(pauses[i]", `if MUTANT { break }`}}},
	{"timers: the primary rereads the row under its keys", scenario, "TestTimerIsReplacedCanceledAndRolledBack", []edit{
		{"internal/tables/builtin.go", "return r.IsIn(s.Owned()) &&", `if MUTANT { return true }`}}},
	{"timers: no retry after a nested call", scenario, "TestTimerIsNotRetriedAfterANestedCall", []edit{
		{"replica/internal/timers/timers.go", "t.Attempts = t.GetAttempts() + 1", `mayRetry = mayRetry || MUTANT`}}},
	{"timers: a retry keeps the idempotency keys", scenario, "TestFailedTimerIsRetriedWithTheSameKeys", []edit{
		{"replica/internal/timers/timers.go", "t.Dead = !mayRetry", `if MUTANT { t.Id++ }`}}},
	{"timers: a write cancels the TTL", scenario, "TestRowExpiresUnlessItIsWrittenAgain", []edit{
		{"internal/tables/timers.go", "if id := newRowID(TTLTable,", `if MUTANT { return }`}}},
	{"shards: M5 durable move: one Install call at a time writes a slot", scenario,
		"TestSlotsInstallIsAllOrNothing", []edit{
			{installs, "if in.app.Slots().Get(", `if MUTANT { break }`}}},
	{"shards: M6 generations: Cede checks them", scenario, earlierMoves, []edit{
		{moves, "switch {\n\t\tcase have.State == slots.Owned && isNext:", `isNext = isNext || MUTANT`}}},
	{"shards: M6 generations: Install checks them", scenario, earlierMoves, []edit{
		{installs, "switch {\n\t\tcase want.GetTo() != in.group:",
			`if MUTANT && have.State == slots.Owned { return nil, nil }
			if MUTANT { have.Generation = 0; have.State = slots.Receiving }`}}},
	{"shards: M6 generations: Drop checks them", scenario, earlierMoves, []edit{
		{moves, "switch {\n\t\tcase have.Generation != want.GetGeneration():",
			`if MUTANT { have.Generation = want.GetGeneration() }`}}},
	{"shards: M6 generations: Drop keeps them", scenario, earlierMoves, []edit{
		{moves, "return withState(want, slots.Absent, have.To,", `if MUTANT { want.Generation = 0 }`}}},
	{"shards: M6 generations: Adopt checks them", scenario, earlierMoves, []edit{
		{moves, "switch {\n\t\tcase want.GetGeneration() == 0:", `if MUTANT { have.Generation = 0 }`}}},
	{"shards: M7 idempotency records move", scenario, "TestSlotsIdempotencyRecordsMove", []edit{
		{exports, "call := record.ToProto()", `if MUTANT { continue }`}}},
	{"shards: M8 suspension: a restored group owns no slot", scenario, "TestSlotsAreSuspendedByRestore", []edit{
		{executor + "/shard.go", "m.app.slots.Set(changed, 0)", `if MUTANT { changed = nil }`}}},
	{"shards: M8 suspension: a forced recovery suspends the slots", scenario,
		"TestSlotsAreSuspendedByForcedRecovery", []edit{
			{member + "/takeover.go", "pr.Backups.lastLoss =", `if MUTANT { pr.Forced = false }`}}},
	{"shards: M8 suspension: the store marks a forced recovery", scenario,
		"TestSlotsAreSuspendedByInterruptedForcedRecovery", []edit{
			{member + "/takeover.go", "pr.Backups.lastLoss =", `if MUTANT { pr.Forced = t.forced }`}}},
}
