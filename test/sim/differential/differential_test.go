package differential

import (
	"compress/flate"
	"encoding/json"
	"flag"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/encoding/gzip"

	"github.com/understudy-rpc/understudy/internal/testutil/hang"
)

var (
	scripts     = flag.Int("scripts", 300, "TestScripts: the number of seeds")
	first       = flag.Uint64("first", 1, "TestScripts: the first seed")
	only        = flag.String("only", "", "TestScripts: skip the scripts whose JSON does not match this regexp")
	maxFailures = flag.Int("failures", 3, "TestScripts: stop after this many scripts with differences")
	shrinks     = flag.Int("shrinks", 150, "TestScripts: the number of runs that may be spent on shrinking a script")
	given       = flag.String("script", "", "TestGivenScript: a script as JSON")
	verbose     = flag.Bool("log", false, "print the logs of the replicas and the client")
)

// summary is printed last.
var summary totals

func TestMain(m *testing.M) {
	// The default level would spend a tenth of the suite's time on searching random padding.
	if err := gzip.SetLevel(flate.BestSpeed); err != nil {
		panic(err)
	}
	code := hang.Run(m)
	summary.print()
	os.Exit(code)
}

// totals counts what the generated scripts have covered and found.
type totals struct {
	mu          sync.Mutex
	scripts     int
	differences int
	coverage    map[string]int
}

func (t *totals) add(c *comparison, attempts int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.coverage == nil {
		t.coverage = map[string]int{}
	}
	t.scripts++
	if len(c.differences) > 0 {
		t.differences++
	}
	t.coverage["scripts drawn again, because gRPC leaves their outcome open"] += attempts - 1
	t.coverage["multiplexed calls"] += int(c.got.multiplexed)
	if c.script.Principals {
		t.coverage["scripts with principals"]++
		t.coverage["multiplexed calls in scripts with principals"] += int(c.got.multiplexed)
	}
	if c.script.hasCredentials() {
		t.coverage["scripts with per-RPC credentials"]++
		t.coverage["multiplexed calls in scripts with per-RPC credentials"] += int(c.got.multiplexed)
	}
	if c.script.Kill > 0 {
		t.coverage["scripts with a kill"]++
	}
	if c.script.has(generatedInterceptor) {
		t.coverage["scripts with a generated interceptor"]++
	}
	if c.script.hasChain() {
		t.coverage["scripts with interceptors that act on errors"]++
	}
	if c.script.transferTime() > time.Second {
		t.coverage["scripts whose slow links may need over a second"]++
	}
	for _, call := range c.script.Calls {
		t.coverage["calls"] += call.Copies
		if call.Class == Ordinary {
			t.coverage["calls of ordinary handlers"] += call.Copies
		}
		if call.Live != NotLive {
			t.coverage["live reads"] += call.Copies
		}
	}
	for _, d := range c.excused {
		t.coverage["calls excused: "+d.What]++
	}
}

func (t *totals) isFull() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.differences >= *maxFailures
}

func (t *totals) print() {
	if t.scripts == 0 {
		return
	}
	for _, name := range slices.Sorted(maps.Keys(t.coverage)) {
		fmt.Printf("%8d  %s\n", t.coverage[name], name)
	}
	fmt.Printf("scripts=%d differences=%d\n", t.scripts, t.differences)
}

func logger() *slog.Logger {
	if *verbose {
		return slog.New(slog.NewTextHandler(os.Stdout, &slog.HandlerOptions{Level: slog.LevelDebug}))
	}
	return slog.New(slog.DiscardHandler)
}

// check runs s everywhere. It returns nil if gRPC does not define the script's outcome.
func check(t *testing.T, s Script) *comparison {
	defer hang.Watch(5*time.Minute, s.String())()
	o := oracle{narrow: runPlain(t, s, narrow), wide: runPlain(t, s, wide)}
	if !o.isDefined() {
		return nil
	}
	return compare(s, o, runGroup(t, s, logger()))
}

// TestScripts runs the scripts of consecutive seeds, on all processors.
func TestScripts(t *testing.T) {
	wanted, err := regexp.Compile(*only)
	if err != nil {
		t.Fatal(err)
	}
	var hasRun atomic.Bool
	t.Cleanup(func() {
		if !hasRun.Load() {
			t.Error("no script has run; check -scripts and -only")
		}
	})

	var next atomic.Int64
	for worker := range runtime.GOMAXPROCS(0) {
		t.Run(fmt.Sprint("worker ", worker), func(t *testing.T) {
			t.Parallel()
			for n := next.Add(1); n <= int64(*scripts) && !summary.isFull(); n = next.Add(1) {
				if checkSeed(t, *first+uint64(n-1), wanted) {
					hasRun.Store(true)
				}
			}
		})
	}
}

// checkSeed runs the script of a seed if it matches wanted, and reports whether it has.
func checkSeed(t *testing.T, seed uint64, wanted *regexp.Regexp) bool {
	var c *comparison
	attempts := 0
	for c == nil {
		s := Generate(seed, attempts)
		if !wanted.MatchString(s.String()) {
			return false
		}
		c = check(t, s)
		attempts++
	}
	summary.add(c, attempts)
	if len(c.differences) == 0 {
		return true
	}
	shrink(c.script, *shrinks, func(s Script) bool {
		smaller := check(t, s)
		if smaller == nil || len(smaller.differences) == 0 {
			return false
		}
		c = smaller
		return true
	})
	// The testing package would hold this back until all seeds have run.
	fmt.Printf("seed %d shrinks to this script; run it with -run GivenScript -script '%v'\n%s\n\n",
		seed, c.script, strings.Join(c.differences, "\n"))
	t.Fail()
	return true
}

func checkJSON(t *testing.T, text string) {
	var s Script
	decoder := json.NewDecoder(strings.NewReader(text))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&s); err != nil {
		t.Fatal(err)
	}
	if !s.isValid() {
		t.Fatal("the script is invalid, or depends on a listed difference")
	}
	c := check(t, s)
	if c == nil {
		t.Fatal("gRPC does not define the outcome of the script")
	}
	for _, difference := range c.differences {
		t.Error(difference)
	}
}

// TestGivenScript runs the script of the flag -script.
func TestGivenScript(t *testing.T) {
	if *given == "" {
		t.Skip("requires -script")
	}
	checkJSON(t, *given)
}

// TestSavedScripts runs the shrunk scripts of faults that were fixed.
func TestSavedScripts(t *testing.T) {
	files, err := filepath.Glob("testdata/*.json")
	if err != nil || len(files) == 0 {
		t.Fatal("no scripts", err)
	}
	for _, file := range files {
		t.Run(filepath.Base(file), func(t *testing.T) {
			t.Parallel()
			text, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			checkJSON(t, string(text))
		})
	}
}
