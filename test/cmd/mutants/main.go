//go:build mutants

// Command mutants takes the rules away one at a time, and explores until that shows: the rule,
// where, after how many states, and what. Of rules that aren't explored a test has to fail.
//
//	go run -tags mutants ./test/cmd/mutants [-trace] [-mem 4096] [words of a rule]
package main

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"strings"

	"github.com/understudy-rpc/understudy/test/modelcheck"
)

func main() {
	mem := flag.Int("mem", 4096, "how much memory a search may take, in MiB")
	states := flag.Int("states", 1_000_000, "how many states to visit for each, at most")
	trace := flag.Bool("trace", false, "tell how")
	flag.Parse()
	missed, words := 0, strings.Join(flag.Args(), " ")
	for _, m := range modelcheck.Tested {
		if strings.Contains(m[0], words) && !fails(m[0], m[1]) {
			missed++
		}
	}
	for _, m := range modelcheck.Mutants {
		if !strings.Contains(m.Rule, words) {
			continue
		}
		c := m.Catch(modelcheck.Within(*mem, *states))
		fmt.Println(c)
		if *trace {
			fmt.Println(c.Trace)
		}
		if !c.AsSaid() {
			missed++
		}
	}
	if missed > 0 {
		fmt.Printf("%d aren't as said\n", missed)
		os.Exit(1)
	}
}

// fails says whether a test fails without a rule.
func fails(rule, test string) bool {
	c := exec.Command("go", "test", "-tags", "mutants", "-run", "^"+test+"$",
		"github.com/understudy-rpc/understudy/replica/internal/executor")
	c.Env = append(os.Environ(), "UNDERSTUDY_WITHOUT="+rule)
	out, _ := c.CombinedOutput()
	failed, what := strings.Contains(string(out), "--- FAIL: "+test), "NOT CAUGHT: "+string(out)
	if failed {
		what = "fails"
	}
	fmt.Printf("%-64s %s %s\n", rule, test, what)
	return failed
}
