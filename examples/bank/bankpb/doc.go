// Package bankpb is generated from bank.proto.
package bankpb

// The buf configuration is in the parent directory.
//go:generate sh -c "cd .. && go tool -modfile=../../tools/buf.mod buf generate"
