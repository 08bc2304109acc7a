//go:build mutants

package main

func init() {
	patches = append(patches, quorumPatches...)

	// The model skips its large scopes without -full.
	for _, p := range quorumPatches {
		if p.test == inScope("quorumcuts") || p.test == inScope("slowjoiner") || p.test == inScope("quorumdonor") {
			testFlags[p.rule] = []string{"-full"}
		}
	}
}

const peerIsLost = "TestQuorumTakeoverSurvivesTheLossOfItsPeerAtEveryMessage"

// The tests of thin links in package membership.
const (
	pacesThinLink   = "TestOnlyASkippedThinLinkIsNotPaced"
	throttlesJoiner = "TestJoinerIsThrottledForItsLinkOnlyIfNeeded"
)

// quorumPatches has the mutants of quorum commit. Other tests cover the steps that no model has.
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
	{"D12 quorum commit: a retained member's replacement has every write at any floor", model,
		inScope("quorumdonor"), []edit{
			{membership + "/tracker.go", "if tr.hasRetained() {", `if MUTANT && in.Floor.Size() == 1 {} else`}}},
	{"D12 quorum commit: it ends only once every member has the log", model, inScope("quorumoff"), []edit{
		{"orderstate/handover.go", "return p.Last() + 1, allStable",
			`if MUTANT { allStable = p.DurableAtAllButOne() == p.Last() }`}}},
	{"D12 quorum commit: a committed eviction is not forgotten", scenario, "TestDeposedPrimaryRemembersItsEviction",
		[]edit{{"replica/internal/node/primary.go", "if err == nil || election.IsUnknown(err) {",
			`if MUTANT && err == nil { return nil }`}}},
	{"D12 quorum commit: an abandoned joiner is no third replica", model, inScope("quorumadmit"), []edit{
		{membership + "/tracker.go", "p.stage = InSync\n\t} else {", `p.evictionUnknown = !MUTANT`}}},
	{"D12 quorum commit: a takeover waits for the outcome of an adoption", model, inScope("quorumadopt"), []edit{
		{lifecycle + "/adoption.go", "case a.ReadErr != nil:",
			`case MUTANT && a.ReadErr != nil: return true, a.WriteErr`}}},
	{"D12 quorum commit: a peer that has deregistered may have been adopted", model, inScope("quorumadopt"), []edit{
		{lifecycle + "/adoption.go", "case a.View.IsInSync(",
			`case MUTANT && errors.Is(a.WriteErr, record.ErrNotRegistered): return true, a.WriteErr`}}},
	{"D12 quorum commit: the last backups stay while a joiner lags", model, inScope("quorumjoiner"), []edit{
		{membership + "/quorum.go", "return p.stage != InSync &&", `if MUTANT { return false }`}}},
	{"D9 disk quorum: the last backups stay while a joiner's disk lags", model, inScope("slowjoiner"), []edit{
		{membership + "/quorum.go", "return p.stage != InSync &&", `if MUTANT && !f.QuorumCommit { return false }`}}},

	{"D12 quorum commit: it needs a synced journal at every replica", "election/record",
		"TestQuorumCommitNeedsASyncedJournalAtEveryReplica", []edit{
			{"election/record/quorum.go", "if names := s.lacking(", `if MUTANT { return nil }`}}},
	{"D12 quorum commit: the level stays Stable", "election/record",
		"TestQuorumCommitEndsOnlyOnRequestInAHandover", []edit{
			{"election/record/quorum.go", "if next.HasQuorumCommit() &&", `if MUTANT { return nil }`}}},
	{"D12 quorum commit: a former primary ignores a later setting", member,
		"TestQuorumCommitOfALaterEpochDoesNotApply", []edit{
			{member + "/primary_floor.go", "return membership.Floor{", `if MUTANT { quorumCommit = m.quorumCommit }`}}},
	{"D12 quorum commit: a takeover yields to a log of another version", member,
		"TestQuorumTakeoverYieldsToALogThatItCannotObtain", []edit{
			{member + "/takeover_stale.go", "if resp.LogVersion != nil &&", `if MUTANT {} else`}}},
	{"D12 quorum commit: a takeover does not skip a peer that it adopts", member,
		"TestQuorumTakeoverSkipsTheFormerPrimaryOnlyIfItMay", []edit{
			{member + "/recovery.go", "if peer == t.dismissed {", `if MUTANT {} else`}}},

	{"D12 quorum commit: the second log includes its requests", scenario, peerIsLost, []edit{
		{member + "/takeover_stale.go", "if !wait.DependsOnPeers() {", `wait.MayLag = wait.MayLag && !MUTANT`}}},
	{"D12 quorum commit: the former primary can supply the second log", scenario, peerIsLost, []edit{
		{member + "/takeover.go", "if p == nil || !t.isUnseen(p)", `if MUTANT && p != nil {} else`}}},
	{"D12 quorum commit: a forced takeover is recorded", scenario, "TestQuorumTakeoverRecordsAForcedRecovery", []edit{
		{lifecycle + "/peerwait.go", "hasNewerEpoch := deposed", `if MUTANT && !w.Recovering { consented = false }`}}},
	{"D12 quorum commit: a log without a stable entry is no second log", scenario,
		"TestQuorumTakeoverDistrustsARolledBackVolume", []edit{
			{lifecycle + "/peerwait.go", "return lacksStable ||", `lacksStable = lacksStable && !MUTANT`}}},

	{"D12 thin link: the skipped backup is not paced", membership, pacesThinLink, []edit{
		{membership + "/backlog.go", "progress := done - from.done", `hasThinLink = hasThinLink && !MUTANT`}}},
	{"D12 thin link: a backup that replies need is paced", membership, pacesThinLink, []edit{
		{membership + "/backlog.go", "hasThinLink := isSkipped", `isSkipped = isSkipped || MUTANT`}}},
	{"D12 thin link: a backup that executes slowly is paced", membership, pacesThinLink, []edit{
		{membership + "/backlog.go", "progress := done - from.done", `if MUTANT { hasThinLink = isSkipped }`}}},
	{"D12 thin link: the eviction names the network", membership, pacesThinLink, []edit{
		{membership + "/quorum.go", "hasThinLink := in.Floor", `lacksEntries = lacksEntries && !MUTANT`}}},
	{"D12 thin link: the eviction precedes a full retry buffer", scenario, "TestThinLinkFillsNoRetryBuffer", []edit{
		{membership + "/quorum.go", "fillsBuffer := fills", `fillsRetryBuffer = fillsRetryBuffer && !MUTANT`}}},
	{"D12 thin link: a joiner's receipts start no throttle", membership, throttlesJoiner, []edit{
		{membership + "/throttle.go", "isReceiving := in.Now", `if MUTANT { in.Floor.QuorumCommit = false }`}}},
	{"D12 thin link: a joiner's replay starts no throttle", membership, throttlesJoiner, []edit{
		{membership + "/throttle.go", "switch {\n\tcase awaitsLink", `awaitsLink = awaitsLink && !MUTANT`}}},
	{"D12 thin link: a joiner on a good link is throttled for", membership, throttlesJoiner, []edit{
		{membership + "/throttle.go", "switch {\n\tcase awaitsLink", `awaitsLink = awaitsLink || MUTANT`}}},
	{"D12 thin link: a joiner is dropped before the log is full", membership, throttlesJoiner, []edit{
		{membership + "/report.go", "if s.catchingUp {\n\t\ts.diskLag", `if MUTANT {} else`}}},
	{"D12 thin link: a joiner that lags is not required", membership, "TestJoinerBehindAThinLinkIsNotRequired", []edit{
		{membership + "/probation.go", "if f.QuorumCommit &&", `if MUTANT {} else`}}},
}
