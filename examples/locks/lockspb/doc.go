// Package lockspb is generated from locks.proto. It contains no replication-specific code.
package lockspb

// The buf configuration is in the parent directory.
//go:generate sh -c "cd .. && go tool -modfile=../../tools/buf.mod buf generate"
