// Package bankpb is generated from bank.proto. It contains no replication-specific code.
package bankpb

// The buf configuration is in the parent directory.
//go:generate sh -c "cd .. && go tool -modfile=../../tools/buf.mod buf generate"
