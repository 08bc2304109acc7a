// Package programpb has the messages of the service that executes the golden programs.
package programpb

//go:generate go tool -modfile=../../../../tools/buf.mod buf generate
