//go:build mutants

package main

const (
	archiveModule = "journal/archive"

	failingBucket = savedPlan + "archive-outlives-a-failing-bucket"
	newKey        = savedPlan + "archive-outlives-a-new-key"
)

func init() { patches = append(patches, archivePatches...) }

// archivePatches has a mutant for each guarantee of the archive that the simulation checks.
var archivePatches = []patch{
	{"archive: an export has every entry up to its point", simulation, failingBucket, []edit{
		{archiveModule + "/reader_export.go", "for _, r := range encodeRecords(",
			`if MUTANT && s.last.entry >= x.result.Last.Entry { return }`}}},
	{"archive: an export keeps the times of its entries", simulation, failingBucket, []edit{
		{archiveModule + "/reader_export.go", "if e.isUnverified() {", `if MUTANT { e.Time++; e.checksum = 0 }`}}},
	{"archive: a failed upload is repeated", simulation, failingBucket, []edit{
		{archiveModule + "/upload.go", `return fmt.Errorf("archive: upload: %w", err)`, `if MUTANT { return nil }`}}},
	{"archive: a gap is reported", simulation, failingBucket, []edit{
		{archiveModule + "/reader.go", "t := Timeline{", `if MUTANT { hasSuccessor = false }`}}},
	{"archive: a new primary continues the timeline", simulation, newKey, []edit{
		{archiveModule + "/upload_timeline.go", "isOwnAttempt := latest != nil",
			`if MUTANT && latest != nil { latest.head.last.time++ }`}}},
	{"archive: the audit compares the recipients", simulation, newKey, []edit{
		{archiveModule + "/names.go", "var keys []string", `if MUTANT { return "" }`}}},
}
