// Package chatpb is generated from chat.proto. It contains no replication-specific code.
package chatpb

// The buf configuration is in the parent directory.
//go:generate sh -c "cd .. && go tool -modfile=../../tools/buf.mod buf generate"
