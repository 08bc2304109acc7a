// Understudyvet reports nondeterministic code that the handlers of a gRPC service can reach.
//
// Usage:
//
//	go vet -vettool=$(which understudyvet) ./...
//
// See package determinism for what it checks.
package main

import (
	"golang.org/x/tools/go/analysis/singlechecker"

	"github.com/understudy-rpc/understudy/cmd/understudyvet/determinism"
)

func main() { singlechecker.Main(determinism.Analyzer) }
