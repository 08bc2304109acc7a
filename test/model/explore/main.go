// Command modelcheck runs the model checker. For each scope it prints the number of states, or a
// shortest trace to a violation.
//
//	go -C test run ./model/explore [-mem 4096] [-states 1000000] [-walks 5000] [scope ...]
package main

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"slices"

	"github.com/understudy-rpc/understudy/test/model/modelcheck"
)

func main() {
	mem := flag.Int("mem", 4096, "memory limit per scope, in MiB")
	walks := flag.Int("walks", 5000, "number of random walks after an incomplete search")
	states := flag.Int("states", 0, "maximum number of states per scope (default: the scope's own bound)")
	flag.Parse()
	for _, name := range flag.Args() {
		if !slices.ContainsFunc(modelcheck.Scopes, func(s modelcheck.Scope) bool { return s.Name == name }) {
			fmt.Printf("unknown scope %q; see test/model/modelcheck/scopes.go\n", name)
			os.Exit(2)
		}
	}

	failed := false
	total := 0
	for _, scope := range modelcheck.Scopes {
		if flag.NArg() > 0 && !slices.Contains(flag.Args(), scope.Name) {
			continue
		}
		limits := modelcheck.Within(*mem, cmp.Or(*states, scope.Bound))
		limits.Walks = *walks
		r := modelcheck.Search(scope, limits)
		fmt.Printf("%v  %s\n", r, scope.Description)
		failed = failed || r.Violation != nil
		total += r.States
	}
	fmt.Printf("%d states in total\n", total)
	if failed {
		os.Exit(1)
	}
}
