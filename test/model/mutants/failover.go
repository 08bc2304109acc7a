//go:build mutants

package main

const (
	cursorRules = storeguard + "/failover.go"
	memoryStore = "election/memory"
	quietGroups = "test/sim/lone"
	nodePackage = "replica/internal/node"

	doubtfulElection = "TestDoubtfulElectionHasNoResult/"
)

func init() { patches = append(patches, failoverPatches...) }

// failoverPatches has the mutants of the rules with which a failover saves requests to the store.
var failoverPatches = []patch{
	{"store requests: a result must be recent", storeguard, "TestEvictionLongAfterElectionReadsFirst", []edit{
		{cursorRules, "if s.Group.IsZero() || time.Since(c.began)", `if MUTANT { c.began = time.Now() }`}}},
	{"store requests: a result must be the known version", storeguard, doubtfulElection + "lost_change", []edit{
		{cursorRules, "return isKnownVersion &&", `isKnownVersion = isKnownVersion || MUTANT`}}},
	{"store requests: a result must pass the fence", storeguard, "TestEvictionFromAStaleStoreDoesNotSucceed", []edit{
		{cursorRules, "return isKnownVersion &&", `if MUTANT { return isKnownVersion && g.staleErr == nil }`}}},
	{"store requests: a result does not clear a rollback", storeguard, doubtfulElection + "rollback", []edit{
		{cursorRules, "if isStale ||", `isStale = isStale && !MUTANT`}}},
	{"store requests: a result becomes the known version", storeguard, "TestFailoverNeedsNoFurtherRead", []edit{
		{cursorRules, "return g.accept(s) == nil &&", `if MUTANT { return true }`}}},
	{"store requests: an ignored cursor is no result", storeguard, doubtfulElection + "ignored", []edit{
		{cursorRules, "if elected.Epoch != epoch ||", `if MUTANT { epoch = elected.Epoch }`}}},
	{"store requests: a doubtful eviction is confirmed", storeguard, "TestEvictionFromAStaleStore", []edit{
		{cursorRules, "if err == nil && g.acceptWritten(at) {", `if MUTANT { return err }`}}},
	{"store requests: an eviction commits only on the cursor", memoryStore, "TestContract/failover", []edit{
		{"election/backend.go", "if cursor == nil {", `if MUTANT { cursor = nil }`}}},
	{"store requests: a conflict leaves no result", memoryStore, "TestContract/a_join_precedes", []edit{
		{"election/cursor.go", "if err := e.backend.Commit(ctx, commit);", `if MUTANT {
			*cursor = Cursor{e, Contents{base.Revision + 1, commit.Record, base.Replicas, base.Version, nil}}
			_ = e.backend.Commit(ctx, commit)
			return change.Epoch, nil
		}`}}},
	{"store requests: backups stay connected", quietGroups, "TestFailoverNeedsNoNewConnectionBetweenBackups", []edit{
		{nodePackage + "/run.go", "if !isBackup(in.self) {", `if MUTANT { return nil }`}}},
	{"store requests: a new backup's connection is checked", quietGroups, "TestFailoverNeedsNoNewConnection", []edit{
		{nodePackage + "/run.go", "if !slices.Contains(known, r.Member) {", `if MUTANT { continue }`}}},
	{"store requests: a backup follows a handover after its join", quietGroups, "TestBackupThatHasJustJoined", []edit{
		{nodePackage + "/backup.go", "before = max(before, in.joinEpoch)", `if MUTANT { in.joinEpoch = 0 }`}}},
}
