// Package reservationspb is generated from reservations.proto.
// It contains no replication-specific code.
package reservationspb

// The buf configuration is in the parent directory.
//go:generate sh -c "cd .. && go tool -modfile=../../tools/buf.mod buf generate"
