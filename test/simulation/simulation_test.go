package simulation

import (
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"os"
	"runtime"
	"strings"
	"testing"
	"testing/cryptotest"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/hang"
)

var (
	seeds    = flag.Int("seeds", 0, "TestSimulate: how many")
	first    = flag.Uint64("first", 1, "TestSimulate: the first one")
	cores    = flag.Int("cores", runtime.NumCPU(), "TestSimulate: on how many to play, each in a process of its own")
	seed     = flag.Uint64("seed", 0, "TestSeed: which one")
	save     = flag.String("save", "", "TestSeed: a file for its plan, which stays when Draw changes")
	verbose  = flag.Bool("log", false, "TestSeed: what replicas and clients log, too")
	patience = flag.Duration("patience", 20*time.Second, "how long porcupine may take for one seed")
)

func TestMain(m *testing.M) {
	began := time.Now()
	code := hang.Run(m)
	if *partOf > 0 {
		summary.save(*partSums)
	} else {
		summary.report(os.Stdout, time.Since(began))
	}
	os.Exit(code)
}

// live says of what mode a seed is: of three, one is about liveness.
func live(seed uint64) bool { return seed%3 == 0 }

// play runs a plan in a bubble and judges it.
func play(t *testing.T, p Plan, log io.Writer) (rec Record, found []string) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // what happens in one instant repeats more often
	cryptotest.SetGlobalRandom(t, p.Seed)           // nonces, incarnations, the group's secret
	synctest.Test(t, func(t *testing.T) { rec = Play(t, p, log) })
	return rec, Check(&rec, *patience)
}

// hangs is how long no seed takes, whatever else the machine does.
const hangs = 5 * time.Minute

// simulate plays a seed, and says what it violates.
func simulate(t *testing.T, seed uint64) {
	defer hang.Watch(hangs, fmt.Sprint("seed ", seed))()
	p := Draw(seed, live(seed))
	rec, found := play(t, p, nil)
	of := sums{Seeds: 1, Calls: len(rec.Calls), Faults: rec.Faults, Virtual: rec.Virtual,
		Coverage: rec.Coverage.Counts()}
	if len(found) > 0 {
		of.Failed = []uint64{seed}
		t.Errorf("seed %d; again: make simulate SEED=%d\n%v%s", seed, seed, p, strings.Join(found, "\n"))
	}
	summary.add(of)
}

// TestSimulate plays -seeds seeds.
func TestSimulate(t *testing.T) {
	if *seeds == 0 {
		t.Skip("make simulate says how many")
	}
	if *partOf == 0 && *cores > 1 {
		inParts(t, min(*cores, *seeds))
	} else {
		for k := uint64(0); k < uint64(*seeds); k += uint64(max(*partOf, 1)) {
			t.Run(fmt.Sprint(*first+k), func(t *testing.T) {
				simulate(t, *first+k)
			})
		}
	}
	if *seeds < enough || *partOf > 0 {
		return
	}
	for _, what := range Rare {
		if summary.Coverage[what] == 0 {
			t.Errorf("in %d seeds it never happened that %s", *seeds, what)
		}
	}
}

// enough seeds have met all that is Rare.
const enough = 1000

// small has the first ten, and one with a hostile client and a store that hangs, and is restored.
var small = []uint64{1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 25}

// TestSmall plays a fixed set of seeds: what make test does.
func TestSmall(t *testing.T) {
	if *seeds > 0 || *seed > 0 {
		t.Skip("other seeds were asked for")
	}
	for _, seed := range small {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			simulate(t, seed)
		})
	}
}

// TestSeed plays one seed again, and prints all that happened.
func TestSeed(t *testing.T) {
	if *seed == 0 {
		t.Skip("make simulate SEED=n says which")
	}
	var log io.Writer
	if *verbose {
		log = os.Stdout
	}
	p := Draw(*seed, live(*seed))
	if *save != "" {
		b, err := json.MarshalIndent(p, "", "\t")
		if err == nil {
			err = os.WriteFile(*save, append(b, '\n'), 0o666)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	fmt.Print(p)
	rec, found := play(t, p, log)
	for _, m := range rec.Trace {
		fmt.Println(m)
	}
	fmt.Printf("seed %d: %d violations\n", *seed, len(found))
	for _, f := range found {
		t.Error(f)
	}
}
