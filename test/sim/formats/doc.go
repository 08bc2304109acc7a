// Package formats tests that this build reads the data of earlier builds, and refuses that of later
// ones. docs/reference/compatibility.md describes the formats.
//
// The files named program_ freeze what an entry does. A program (list, pairs, admin, random, dense,
// tasks, views) calls a service that interprets scripts (service, ops). Its golden file is a ZIP
// file with the archive that the group has uploaded (record), and with the effects of each entry
// (trace). The test replays the archive, also from edited checkpoints (edits), and compares the
// effects.
//
// To record a new program, add it to the list and run:
//
//	go test -run TestEveryProgramHasAGoldenFile -add-programs
package formats
