// Package mailpb is generated from mail.proto, the API, and state.proto.
package mailpb

// The buf configuration is in the parent directory.
//go:generate sh -c "cd .. && go tool -modfile=../../tools/buf.mod buf generate"
