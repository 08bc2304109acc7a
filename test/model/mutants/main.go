//go:build mutants

// Command mutants disables one protocol rule at a time and checks that the model checker or a unit
// test detects it. The arguments select the rules whose labels contain them.
//
//	go -C test run -tags mutants ./model/mutants [-anchors] [-trace] [-mem 4096] [text]
package main

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy/test/model/modelcheck"
)

func main() {
	mem := flag.Int("mem", 4096, "memory limit per search, in MiB")
	states := flag.Int("states", 1_000_000, "maximum number of states per mutant")
	trace := flag.Bool("trace", false, "print the trace to each violation")
	anchors := flag.Bool("anchors", false, "only check that every patch applies and compiles")
	flag.Parse()

	if *anchors {
		if err := checkAnchors(); err != nil {
			fmt.Println(err)
			os.Exit(1)
		}
		fmt.Printf("anchors: %d patches apply and compile\n", len(patches))
		return
	}

	words := strings.Join(flag.Args(), " ")
	if !slices.ContainsFunc(labels(), func(label string) bool { return strings.Contains(label, words) }) {
		fmt.Printf("no rule's label contains %q\n", words)
		os.Exit(2)
	}

	missed, err := checkPatches(words, *trace)
	if err != nil {
		fmt.Println(err)
		missed++
	}
	for _, m := range modelcheck.Tested {
		if strings.Contains(m[0], words) && !failsWithout(m[0], m[1]) {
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
		if !c.AsExpected() {
			missed++
		}
	}
	if missed > 0 {
		fmt.Printf("%d mutants had an unexpected result\n", missed)
		os.Exit(1)
	}
}

// labels returns the labels of the rules of all mutants.
func labels() (all []string) {
	for _, p := range patches {
		all = append(all, p.rule)
	}
	for _, m := range modelcheck.Tested {
		all = append(all, m[0])
	}
	for _, m := range modelcheck.Mutants {
		all = append(all, m.Rule)
	}
	return all
}

// failsWithout reports whether the unit test fails when the rule is disabled.
func failsWithout(rule, test string) bool {
	c := exec.Command("go", "test", "-tags", "mutants", "-run", "^"+test+"$",
		"github.com/understudy-rpc/understudy/replica/internal/core/executor",
		"github.com/understudy-rpc/understudy/replica/internal/nested")
	c.Env = append(os.Environ(), "UNDERSTUDY_WITHOUT="+rule)
	out, _ := c.CombinedOutput()
	failed := strings.Contains(string(out), "--- FAIL: "+test)
	what := "NOT CAUGHT: " + string(out)
	if failed {
		what = "fails"
	}
	fmt.Printf("%-80s %s %s\n", rule, test, what)
	return failed
}
