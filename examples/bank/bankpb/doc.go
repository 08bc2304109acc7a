// Package bankpb is the bank's messages and services, generated from bank.proto. Nothing in it
// knows of replication.
package bankpb

// buf finds its template and its module in the folder above.
//go:generate sh -c "cd .. && go tool -modfile=../../tools/buf.mod buf generate"
