package main

// The command go generate rewrites the code in pb. The directive has its own file, so that it
// survives when you replace the others.

//go:generate go run github.com/bufbuild/buf/cmd/buf@v1.75.0 generate
