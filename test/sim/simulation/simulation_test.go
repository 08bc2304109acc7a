package simulation

import (
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"os"
	"regexp"
	"runtime"
	"strings"
	"testing"
	"testing/cryptotest"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/hang"
)

var (
	seeds        = flag.Int("seeds", 0, "TestSimulate: number of seeds to run")
	first        = flag.Uint64("first", 1, "TestSimulate: first seed")
	cores        = flag.Int("cores", runtime.NumCPU(), "TestSimulate: number of parallel processes")
	seed         = flag.Uint64("seed", 0, "TestSeed: seed to replay")
	save         = flag.String("save", "", "TestSeed: save the plan to this file, for use as a regression test")
	verbose      = flag.Bool("log", false, "TestSeed: also print the logs of replicas and clients")
	sharded      = flag.Bool("sharded", false, "make every seed move slots between shards")
	quorum       = flag.Bool("quorum", false, "give every seed quorum commit")
	ordinary     = flag.Bool("ordinary", false, "give every seed ordinary handlers")
	additions    = flag.Bool("additions", false, "make every seed deploy and roll back a release with additions")
	only         = flag.String("only", "", "TestSimulate: skip the seeds whose printed plan does not match this regexp")
	checkTimeout = flag.Duration("check-timeout", 20*time.Second, "time limit for each linearizability check")
)

func TestMain(m *testing.M) {
	began := time.Now()
	code := hang.Run(m)
	if *workerCount > 0 {
		summary.save(*workerFile)
	} else {
		summary.report(os.Stdout, time.Since(began))
	}
	os.Exit(code)
}

// isLivenessSeed reports whether a seed tests liveness, as every third one does.
func isLivenessSeed(seed uint64) bool { return seed%3 == 0 }

// A mode selects the kind of plan that a seed generates.
type mode struct{ sharded, quorum, ordinary, additions bool }

func selectedMode() mode { return mode{*sharded, *quorum, *ordinary, *additions} }

func (m mode) String() string {
	return fmt.Sprintf("-sharded=%v -quorum=%v -ordinary=%v -additions=%v",
		m.sharded, m.quorum, m.ordinary, m.additions)
}

func (m mode) planOf(seed uint64) Plan {
	draw := Draw
	switch {
	case m.quorum:
		draw = DrawQuorum
	case m.sharded:
		draw = DrawSharded
	}

	if m.additions {
		return DrawAdditions(seed, isLivenessSeed(seed), draw)
	}
	if m.ordinary {
		return DrawOrdinary(seed, isLivenessSeed(seed), draw)
	}
	return draw(seed, isLivenessSeed(seed))
}

// runAndCheck runs a plan in a synctest bubble and returns its record and violations.
func runAndCheck(t *testing.T, p Plan, log io.Writer) (rec Record, found []string) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // makes scheduling more reproducible
	cryptotest.SetGlobalRandom(t, p.Seed)           // nonces, incarnations, the group's secret
	synctest.Test(t, func(t *testing.T) { rec = Run(t, p, log) })
	found = Check(&rec, *checkTimeout)
	if rec.Archive != nil {
		synctest.Test(t, func(t *testing.T) { found = append(found, CheckArchive(t, &rec)...) })
	}
	return rec, found
}

// seedTimeout is the real time after which a seed is considered hung, even on a loaded machine.
const seedTimeout = 5 * time.Minute

// simulate runs a seed, reports its violations, and returns its totals.
func simulate(t *testing.T, m mode, seed uint64) totals {
	defer hang.Watch(seedTimeout, fmt.Sprint("seed ", seed))()
	if *workerCount > 0 {
		summary.Running = seed
		summary.save(*workerFile)
	}
	p := m.planOf(seed)
	rec, found := runAndCheck(t, p, nil)
	summary.Running = 0
	result := totals{Seeds: 1, Calls: len(rec.Calls), Faults: rec.Faults, Virtual: rec.Virtual,
		Coverage: rec.Coverage.Counts()}
	if len(found) > 0 {
		result.Failed = []uint64{seed}
		// The testing package would hold this back until all seeds have run.
		fmt.Printf("seed %d; to reproduce: make simulate SEED=%d SIMULATEFLAGS='%v'\n%v%s\n",
			seed, seed, m, p, strings.Join(found, "\n"))
		t.Fail()
	}
	summary.add(result)
	return result
}

// TestSimulate runs the number of seeds given by -seeds.
func TestSimulate(t *testing.T) {
	if *seeds == 0 {
		t.Skip("requires -seeds; use make simulate")
	}
	wanted, err := regexp.Compile(*only)
	if err != nil {
		t.Fatal(err)
	}
	if *workerCount == 0 && *cores > 1 {
		runWorkers(t, min(*cores, *seeds))
	} else {
		for k := uint64(0); k < uint64(*seeds); k += uint64(max(*workerCount, 1)) {
			if !wanted.MatchString(selectedMode().planOf(*first + k).String()) {
				continue
			}
			t.Run(fmt.Sprint(*first+k), func(t *testing.T) {
				simulate(t, selectedMode(), *first+k)
			})
		}
	}
	if *workerCount == 0 && summary.Seeds == 0 {
		t.Error("no seed has run; check -seeds and -only")
	}
	if *seeds < minCoverageSeeds || *workerCount > 0 || *only != "" {
		return
	}
	events := Rare
	if *sharded {
		events = shardEvents
	}
	if *quorum {
		events = []string{quorumSwitched, memberLagged, thinLinkEvicted, slowHandedOver}
	}
	if *ordinary {
		events = ordinaryEvents
	}
	if *additions {
		events = additionEvents
	}
	for _, event := range events {
		if summary.Coverage[event] == 0 {
			t.Errorf("none of %d seeds covered the event %q", *seeds, event)
		}
	}
}

// minCoverageSeeds is the smallest -seeds value at which every event in Rare must occur.
const minCoverageSeeds = 1000

// fixedSeeds has the first ten seeds, and one with a hostile client and a store that hangs and is
// rolled back.
var fixedSeeds = []uint64{1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 25}

// TestFixedSeeds is the small sample that runs without flags. It also requires that the checks of
// progress had something to check.
func TestFixedSeeds(t *testing.T) {
	if *seeds > 0 || *seed > 0 {
		t.Skip("-seed or -seeds selects other seeds")
	}
	sample := totals{Coverage: map[string]int{}}
	for _, seed := range fixedSeeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			sample.add(simulate(t, selectedMode(), seed))
		})
	}
	if sample.Seeds < len(fixedSeeds) { // -run has selected some
		return
	}
	for _, event := range progressEvents {
		if sample.Coverage[event] == 0 {
			t.Errorf("no seed covered the event %q", event)
		}
	}
}

// fixedOrdinarySeeds has seeds with ordinary handlers, by whether they are sharded. Together they
// have releases without the option, stock clients, passive backups, a mirror and a restore.
var fixedOrdinarySeeds = map[bool][]uint64{false: {45, 67, 81}, true: {31}}

// TestFixedOrdinarySeeds is like TestFixedSeeds for ordinary handlers.
func TestFixedOrdinarySeeds(t *testing.T) {
	runFixedSeeds(t, mode{ordinary: true}, fixedOrdinarySeeds, ordinaryEvents)
}

// fixedAdditionSeeds is like fixedOrdinarySeeds for releases with additions. Together they have a
// mirror and a restore.
var fixedAdditionSeeds = map[bool][]uint64{false: {5, 21}, true: {17}}

func TestFixedAdditionSeeds(t *testing.T) {
	runFixedSeeds(t, mode{additions: true}, fixedAdditionSeeds, additionEvents)
}

// runFixedSeeds runs seeds of a mode, by whether they are sharded, which must cover the events.
func runFixedSeeds(t *testing.T, m mode, bySharding map[bool][]uint64, events []string) {
	if *seeds > 0 || *seed > 0 {
		t.Skip("-seed or -seeds selects other seeds")
	}
	sample := totals{Coverage: map[string]int{}}
	all := 0
	for isSharded, selected := range bySharding {
		m.sharded = isSharded
		all += len(selected)
		for _, seed := range selected {
			t.Run(fmt.Sprintf("sharded=%v,seed=%d", isSharded, seed), func(t *testing.T) {
				sample.add(simulate(t, m, seed))
			})
		}
	}
	if sample.Seeds < all { // -run has selected some
		return
	}
	for _, event := range events {
		if sample.Coverage[event] == 0 {
			t.Errorf("no seed covered the event %q", event)
		}
	}
}

// TestSeed replays one seed and prints its trace.
func TestSeed(t *testing.T) {
	if *seed == 0 {
		t.Skip("requires -seed; use make simulate SEED=n")
	}
	var log io.Writer
	if *verbose {
		log = os.Stdout
	}
	p := selectedMode().planOf(*seed)
	if *save != "" {
		b, err := json.MarshalIndent(savedForm(p), "", "\t")
		if err == nil {
			err = os.WriteFile(*save, append(b, '\n'), 0o666)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	fmt.Print(p)
	rec, found := runAndCheck(t, p, log)
	for _, m := range rec.Trace {
		fmt.Println(m)
	}
	fmt.Printf("seed %d: %d violations\n", *seed, len(found))
	for _, f := range found {
		t.Error(f)
	}
}
