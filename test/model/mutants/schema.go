//go:build mutants

package main

const (
	checks  = "internal/schema/schema.go"
	migrate = "replica/internal/duty/migrate/batch.go"

	incompatible = "TestSchemaIncompatibleReleaseIsRefused"
	noRollback   = "TestMigrationCannotBeRolledBack"
	betweenCalls = "TestMigrationStartsBetweenCalls"
)

func init() { patches = append(patches, schemaPatches...) }

// schemaPatches has the mutants of the canonical encoding, the schema record and migrations.
var schemaPatches = []patch{
	{"schema: other builds may encode a message differently", scenario, "TestSchemaStockClientsEncoding", []edit{
		{"replica/internal/rules/verify/comparison.go", "if c.otherBuild {", `if MUTANT { return a.Minus(b) }`}}},
	{"schema: a replay may encode a message differently", scenario, "TestSchemaPassiveBackupReplays", []edit{
		{"replica/internal/rules/verify/replay.go", `what := "messages, rows`, `if MUTANT { other = false }`}}},
	{"schema: one build compares only known fields", scenario, "TestSchemaStockClientsEncoding", []edit{
		{"internal/wire/canonical.go", "return reencode(t, encoded,", `if MUTANT { return encoded }`}}},
	{"schema: the record keeps removed fields", scenario, incompatible + "/reused", []edit{
		{checks, "merged.Tables = append(", `if MUTANT { table.Fields = t.GetFields() }`}}},
	{"schema: a checkpoint is checked before it is restored", scenario, "TestSchemaPassiveBackupRefuses", []edit{
		{"replica/internal/node/checkpoint_install.go", "return incompatibleSchema(schema.CheckState(",
			`if MUTANT { return nil }`}}},
	{"schema: a recovered log is checked", scenario, noRollback, []edit{
		{member + "/schema.go", "last := &(*l)[len(*l)-1]", `if MUTANT { return }`}}},
	{"schema: an undeclared table gets no rows", scenario, "TestSchemaNewTable/primary-only", []edit{
		{"internal/tables/db.go", "if table, _ := r.id.split(); s.catalog.Tables[table]", `if MUTANT {} else`}}},
	{"schema: a migration waits for all replicas", scenario, "TestMigrationWaitsForOldReplicas/passive", []edit{
		{member + "/schema.go", "if len(missing) > 0 {", `if MUTANT { missing = nil }`}}},
	{"schema: an announced migration refuses old joiners", scenario, betweenCalls, []edit{
		{member + "/schema.go", "pr.starting = next", `if MUTANT { return nil }`}}},
	{"schema: a migration starts between calls", scenario, betweenCalls, []edit{
		{migrate, "if len(b.held) == 0 {", `if MUTANT && keys == nil { return true, nil }`}}},
	{"schema: a batch locks its roots", scenario, "TestMigrationWaitsOnlyForTheKeysOfItsBatch", []edit{
		{migrate, "if len(b.held) == 0 {", `if MUTANT && keys != nil { r.Keys = []string{"other " + keys[0]} }`}}},
	{"schema: a batch commits with its cursor", scenario, "TestMigrationCommitsEachRowOnce/failover", []edit{
		{executor + "/schema.go", "var keys []string", `if MUTANT && len(u.GetKeys()) > 0 && m.steps.leader == nil {
			return }`}}},
	{"schema: deleting a missing row is no write", scenario, "TestMigrationLetsTheNextRelease", []edit{
		{"internal/tables/tx.go", "tx.db.get(nil, id) != nil {", `MUTANT ||`}}},
	{"schema: an installation ends when a migration starts", scenario, "TestMigrationKeepsSlotsFromMoving", []edit{
		{installs, "if len(in.slots) == 0 {", `if MUTANT && in.began != 0 { return nil }`}}},
}
