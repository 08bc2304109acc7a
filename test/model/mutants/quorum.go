//go:build mutants

package main

func init() {
	patches = append(patches, quorumPatches...)

	// The model skips its large scopes without -full.
	for _, p := range quorumPatches {
		if p.test == inScope("quorumcuts") {
			testFlags[p.rule] = []string{"-full"}
		}
	}
}

const peerIsLost = "TestQuorumTakeoverSurvivesTheLossOfItsPeerAtEveryMessage"

// quorumPatches has the mutants of quorum commit. Scenarios find those in steps that no model has.
var quorumPatches = []patch{
	{"D12 quorum commit: every takeover needs a second log", model, inScope("quorum"), []edit{
		{lifecycle + "/peerwait.go", "diskMayLag := w.Recovering", `w.MayLag = w.MayLag && !MUTANT`}}},
	{"D12 quorum commit: a takeover yields to a later checkpoint", model, inScope("quorumcuts"), []edit{
		{lifecycle + "/peerwait.go", "return w.DependsOnPeers() && unobtainable", `w.MayLag = w.MayLag && !MUTANT`}}},
	{"D12 quorum commit: a candidate needs a peer as its witness", model, inScope("quorumcuts"), []edit{
		{lifecycle + "/prevote.go", "switch {\n\tcase v.isVetoed():", `if MUTANT { needsPeer = diskMayLag }`}}},
	{"D12 quorum commit: only one replica is skipped", model, inScope("quorum"), []edit{
		{membership + "/quorum.go", "if !f.QuorumCommit {", `if MUTANT { point = tr.order.Durable() }`}}},
	{"D12 quorum commit: a side effect waits for the quorum point", model, inScope("quorumcut"), []edit{
		{membership + "/quorum.go", "return tr.Quorum()\n", `if MUTANT { return tr.order.Durable() }`}}},
	{"D12 quorum commit: a read round needs all but one backup", model, inScope("quorumcut"), []edit{
		{membership + "/quorum.go", "return tr.order.RoundAtAllButOne()",
			`if MUTANT { return tr.order.LastRound() }`}}},
	{"D12 quorum commit: a read round needs every backup at the floor", model, inScope("quorumcuts"), []edit{
		{membership + "/quorum.go", "return tr.order.ConfirmedRound()",
			`if MUTANT { return tr.order.RoundAtAllButOne() }`}}},
	{"D12 quorum commit: a lowered floor still needs a second log", model, inScope("quorumfloor"), []edit{
		{"election/record/quorum.go", "return s.Group.HasQuorumCommit() &&",
			`if MUTANT { s.Group.FloorLowered = false }`}}},
	{"D12 quorum commit: it ends only once every member has the log", model, inScope("quorumoff"), []edit{
		{"orderstate/handover.go", "return p.Last() + 1, allStable",
			`if MUTANT { allStable = p.DurableAtAllButOne() == p.Last() }`}}},

	{"D12 quorum commit: an abandoned joiner is no third replica", membership,
		"TestAbandonedJoinerIsNoThirdReplica", []edit{
			{membership + "/tracker.go", "p.stage = InSync\n\t} else {", `p.evictionUnknown = !MUTANT`}}},
	{"D12 quorum commit: the second log includes its requests", scenario, peerIsLost, []edit{
		{member + "/takeover_stale.go", "if !wait.DependsOnPeers() {", `wait.MayLag = wait.MayLag && !MUTANT`}}},
	{"D12 quorum commit: the former primary can supply the second log", scenario, peerIsLost, []edit{
		{member + "/takeover.go", "if p == nil || !t.isUnseen(p)", `if MUTANT && p != nil {} else`}}},
	{"D12 quorum commit: a forced takeover is recorded", scenario, "TestQuorumTakeoverRecordsAForcedRecovery", []edit{
		{lifecycle + "/peerwait.go", "hasNewerEpoch := deposed", `if MUTANT && !w.Recovering { consented = false }`}}},
	{"D12 quorum commit: a log without a stable entry is no second log", scenario,
		"TestQuorumTakeoverDistrustsARolledBackVolume", []edit{
			{lifecycle + "/peerwait.go", "return lacksStable ||", `lacksStable = lacksStable && !MUTANT`}}},
}
