// Package logpb is the API that the Node and Python clients of package stock call.
package logpb

//go:generate go tool -modfile=../../../../tools/buf.mod buf generate
