// Package counter is generated from counter.proto and defines the benchmarked services. It contains
// no replication-specific code.
package counter

// The buf configuration is in the parent directory.
//go:generate sh -c "cd .. && go tool -modfile=../tools/buf.mod buf generate"
