// Understudyvet reports nondeterministic code that the handlers of a gRPC service can reach.
//
// Usage:
//
//	go vet -vettool=$(which understudyvet) ./...
//
// Build it with the Go version that builds your service. If Go 1.26 has built it and Go 1.27 runs
// it, it prints only "exit status 1".
//
// See package determinism for what it checks.
package main

import (
	"golang.org/x/tools/go/analysis/singlechecker"

	"github.com/understudy-rpc/understudy/cmd/understudyvet/determinism"
)

func main() { singlechecker.Main(determinism.Analyzer) }
