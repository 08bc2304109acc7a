// Package editionspb holds a service in protobuf edition 2024, whose code has the opaque API.
package editionspb

//go:generate go tool -modfile=../../../tools/buf.mod buf generate
