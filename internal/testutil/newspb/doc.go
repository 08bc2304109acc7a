// Package newspb holds the service of the examples of live reads.
package newspb

//go:generate go tool -modfile=../../../tools/buf.mod buf generate
