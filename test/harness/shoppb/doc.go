// Package shoppb holds several releases of one stored message, for the tests of upgrades.
package shoppb

//go:generate go tool -modfile=../../../tools/buf.mod buf generate
