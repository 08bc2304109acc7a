// Package helloworld is generated from gRPC's standard helloworld.proto. It contains no
// replication-specific code.
package helloworld

// The buf configuration is in the parent directory.
//go:generate sh -c "cd .. && go tool -modfile=../../tools/buf.mod buf generate"
