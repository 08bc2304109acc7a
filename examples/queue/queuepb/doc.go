// Package queuepb is generated from queue.proto. It contains no replication-specific code.
package queuepb

// The buf configuration is in the parent directory.
//go:generate sh -c "cd .. && go tool -modfile=../../tools/buf.mod buf generate"
