// Package workload holds the benchmarks, one in each file. Each exported function is a
// [cli.Command] that the table in ../main.go names. Its comment or ../README.md describes the
// method and the figures.
//
// The functions expect the directory of the module as their working directory.
package workload
