// Package chatpb is the chat's messages and service, generated from chat.proto. Nothing in it knows
// of replication.
package chatpb

// buf finds its template and its module in the folder above.
//go:generate sh -c "cd .. && go tool -modfile=../../tools/buf.mod buf generate"
