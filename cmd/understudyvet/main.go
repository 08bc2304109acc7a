// Understudyvet reports what the handlers of a replicated gRPC service must not do: for example,
// keep state outside tables, or read the clock in a deterministic handler.
//
// Usage:
//
//	go vet -vettool=$(which understudyvet) ./...
//
// The pattern must include the service's package main.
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
