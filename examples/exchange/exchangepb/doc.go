// Package exchangepb is generated from exchange.proto. It contains no replication-specific code.
package exchangepb

// The buf configuration is in the parent directory.
//go:generate sh -c "cd .. && go tool -modfile=../../tools/buf.mod buf generate"
