//go:build mutants

package main

const (
	readLeaseModel = "TestReadLease"
	deposedReader  = savedPlan + "reader-stays-with-a-deposed-primary"
	noStaleRead    = "TestDeposedPrimaryServesNoStaleRead/default/"
	documentedWait = "TestCallsWaitAsLongAsDocumented/"
)

func init() { patches = append(patches, readLeasePatches...) }

// readLeasePatches has the mutants of the read lease, and of the shorter waits that it permits.
var readLeasePatches = []patch{
	{"R19 read lease: the primary needs one", simulation, deposedReader, []edit{
		{member + "/read_lease.go", "echoes := pr.peers().Echoes()", `if MUTANT { return verification{} }`}}},
	{"R19 read lease: the successor waits for its end", simulation, deposedReader, []edit{
		{member + "/takeover.go", "waitForSessions = m.HasReadOnly &&", `if MUTANT { t.readsEnd = 1 }`}}},

	{"R19 read lease: every member must grant one", model, readLeaseModel, []edit{
		{lease + "/echo.go", "if all.members == 1 || e.readsUntil <",
			`if MUTANT { all.readsUntil = max(all.readsUntil, e.readsUntil); return }`}}},
	{"R19 read lease: it counts from the stamp", model, readLeaseModel, []edit{
		{lease + "/echo.go", "if e.stamp != 0 &&",
			`if MUTANT && r.ReadLease != 0 { e.readsUntil = now + r.ReadLease }`}}},
	{"R19 read lease: the successor allows for clock drift", model, readLeaseModel, []edit{
		{lease + "/read.go", "g.epoch = epoch", `if MUTANT { d = d * 10 / 11 }`}}},
	{"R19 read lease: a shorter one does not end a longer one", model, readLeaseModel, []edit{
		{lease + "/read.go", "g.until = max(", `if MUTANT { g.until = 0 }`}}},
	{"R19 read lease: a grant applies only to its epoch", model, readLeaseModel, []edit{
		{lease + "/read.go", "if !hasGrant {", `if MUTANT { hasGrant = g.epoch != 0 }`}}},

	{"R19 read lease: a multiplexed read needs one", scenario, noStaleRead + "multiplexed", []edit{
		{member + "/client_mux.go", "o.readWaits = r.waits", `if MUTANT { r.waits.verification = verification{} }`}}},
	{"R19 read lease: a stream needs one", scenario, noStaleRead + "new_stream", []edit{
		{member + "/client_streaming.go", "if err := output.awaitSendable(",
			`if MUTANT { output.verification = verification{} }`}}},
	{"R19 read lease: a read round does not replace it", scenario,
		"TestDeposedPrimaryServesNoStaleReadOnASharedConnection", []edit{
			{member + "/client_reply.go", "waits.round = pr.beginRound()",
				`if MUTANT { waits.verification = verification{} }`}}},
	{"R19 read lease: each request of a stream needs one", scenario, noStaleRead + "open_stream", []edit{
		{frontend + "/stream_readonly.go", "if err == nil || errors.Is(err, io.EOF) {", `if MUTANT {} else`}}},
	{"R19 read lease: a waiting read asks the store", scenario, "TestReadsStayFastWithoutTheBackups", []edit{
		{member + "/read_lease.go", "signal(pr.storeReadDue)",
			`if MUTANT { return verification{round: pr.beginRound(), at: t} }`}}},
	{"R19 read lease: the requests to the store are paced", scenario, "TestReadsShareTheRequestsToTheStore", []edit{
		{"replica/internal/node/primary_lease.go", "if closedWithin(next-", `if MUTANT { next = 0 }`}}},
	{"R19 read lease: backups that outnumber the primary need no client", scenario,
		documentedWait + `^The_primary_is_killed\.$`, []edit{
			{lifecycle + "/prevote.go", "restarted := nameHeld", `v.Stable = v.Stable && (!MUTANT || v.TimedOut())`}}},
}
