// Package workload holds the benchmarks, one in each file. Each exported function is a
// [cli.Command] that the table in ../main.go names. ../README.md describes the methods and the
// figures.
//
// The functions expect the directory of the module as their working directory.
package workload
