// Package control is the protocol between a benchmark and its child processes: JSON commands on the
// standard input, and their replies on the standard output.
//
// A child may be the binary of an older revision, so command names and JSON tags must not change.
package control
