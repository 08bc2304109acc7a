package workload

import (
	"cmp"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/google/pprof/profile"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/report"
	"github.com/understudy-rpc/understudy/bench/system"
)

// category is a row of the breakdown. It matches a function whose name contains one of its
// patterns.
type category struct {
	name     string
	patterns []string
}

const library = "github.com/understudy-rpc/understudy/"

const (
	nodePackage   = library + "replica/internal/node."
	systemPackage = library + "bench/system."
)

// categories are tried in order, and the first that matches any frame of a stack wins. Runtime
// costs come first so that they are not attributed to their callers.
var categories = []category{
	{"garbage collection",
		[]string{"runtime.gcBgMarkWorker", "runtime.gcAssistAlloc", "runtime.bgsweep", "runtime.bgscavenge",
			"runtime.gcStart", "runtime.deductSweepCredit"}},
	{"socket reads and writes", []string{"internal/poll.(*FD).Read", "internal/poll.(*FD).Write"}},
	{"growing stacks", []string{"runtime.newstack"}},
	{"goroutines: starting, waking, waiting", []string{
		"runtime.mcall", "runtime.goready", "runtime.ready", "runtime.newproc", "runtime.selectgo", "runtime.schedule",
		"runtime.mstart", "runtime.sysmon",
		"runtime.gopreempt_m", "runtime.chansend", "runtime.chanrecv", "runtime.closechan", "sync.(*Cond)",
		"runtime.semrelease", "runtime.semacquire",
		"internal/sync.(*Mutex).lockSlow", "internal/sync.(*Mutex).unlockSlow",
	}},
	{"digests and MACs", []string{library + "internal/wire.(*Seal)", library + "internal/wire.(*mac)"}},
	{"order: orderstate", []string{library + "orderstate."}},
	{"header encoding", []string{library + "internal/wire."}},
	{"HTTP/2 headers: HPACK, base64, lists", []string{
		"golang.org/x/net/http2/hpack.", "golang.org/x/net/http2.(*Framer).readMetaFrame",
		"transport.(*http2Client).createHeaderFields", "encodeMetadataHeader",
		"transport.(*loopyWriter).writeHeader", "operateHeaders", "transport.appendHeaderFieldsFromMD",
		"google.golang.org/grpc/metadata.",
		"transport.(*http2Server).writeStatus", "transport.(*http2Server).writeHeader",
	}},
	{"session streams",
		[]string{library + "internal/client.(*Link)", library + "replica/internal/core/member.(*SessionStream)"}},
	{"null messages, heartbeats, acks",
		[]string{nodePackage + "sendToBackup", nodePackage + "(*primaryLoop).nullMessageLoop",
			nodePackage + "(*incarnation).replicate", nodePackage + "(*incarnation).receiveFromBackup",
			nodePackage + "(*incarnation).startAcks", nodePackage + "(*peerServer)"}},
	// Only the handlers themselves: on the primary, an executor frame encloses the whole call.
	{"handler execution", []string{systemPackage + "(*adder).Add", systemPackage + "(*adder).add",
		systemPackage + "(*adder).Repeat", systemPackage + "tableKV."}},
}

// fallbackCategories classify the remaining stacks by their innermost matching frame.
var fallbackCategories = []category{
	{"turns: executor", []string{library + "replica/internal/core/executor."}},
	{"the rest of the library",
		[]string{library + "replica", library + "transport.", library + "interceptor.", library + "internal/",
			library + "election."}},
	{"protobuf of the application's messages",
		[]string{"google.golang.org/protobuf/", "google.golang.org/grpc/encoding/proto"}},
	{"the rest of gRPC", []string{"google.golang.org/grpc", "golang.org/x/net/"}},
	{"load generator", []string{"main.", library + "bench"}},
}

// profileKinds maps each value of the -of flag to a profile file, a sample index and a divisor.
var profileKinds = map[string]struct {
	text, file string
	value      int
	unit       float64
}{
	"cpu":    {"CPU µs", "cpu", 1, 1000},
	"allocs": {"allocations", "allocs", 0, 1},
	"bytes":  {"bytes allocated", "allocs", 1, 1},
}

const (
	allocating = "allocation" // a separate total that overlaps the other categories
	elsewhere  = "elsewhere"
)

// Breakdown prints per-call costs from saved profiles.
func Breakdown(args []string, out, errOut io.Writer) error {
	cfg, err := parseBreakdown(args, errOut)
	if err != nil {
		return err
	}
	files, err := filepath.Glob(filepath.Join(cfg.dir, "*.json"))
	if err != nil {
		return err
	}
	var all []fleet.ProfileInfo
	for _, file := range files {
		b, err := os.ReadFile(file)
		if err != nil {
			return err
		}
		var p fleet.ProfileInfo
		if err := json.Unmarshal(b, &p); err != nil {
			return fmt.Errorf("%s: %w", file, err)
		}
		all = append(all, p)
	}
	if len(all) == 0 {
		return fmt.Errorf("%s has no profiles", cfg.dir)
	}
	slices.SortFunc(all, func(a, b fleet.ProfileInfo) int {
		return cmp.Or(cmp.Compare(a.Callers, b.Callers), cmp.Compare(system.Index(a.System), system.Index(b.System)))
	})
	for len(all) > 0 {
		n := 1
		for n < len(all) && all[n].Callers == all[0].Callers {
			n++
		}
		if err := writeBreakdown(cfg, all[:n], out); err != nil {
			return err
		}
		all = all[n:]
	}
	return nil
}

// writeBreakdown writes a table with one row per category and one column per process.
func writeBreakdown(cfg breakdownConfig, all []fleet.ProfileInfo, out io.Writer) error {
	type column struct {
		heading string
		costs   map[string]float64
	}
	var columns []column
	for _, p := range all {
		var backups map[string]float64
		for _, part := range slices.Sorted(slices.Values(p.Processes)) {
			costs, err := perCallOf(cfg, p, part)
			if err != nil {
				return err
			}
			if !strings.HasPrefix(part, "backup") {
				columns = append(columns, column{p.System + " " + part, costs})
				continue
			}
			if backups == nil {
				backups = map[string]float64{}
				columns = append(columns, column{p.System + " backups", backups})
			}
			for name, v := range costs {
				backups[name] += v
			}
		}
	}
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintf(w, "%s per call, %d callers", profileKinds[cfg.resource].text, all[0].Callers)
	for _, c := range columns {
		fmt.Fprintf(w, "\t%s", c.heading)
	}
	row := func(name string, value func(map[string]float64) float64) {
		fmt.Fprintf(w, "\n%s", name)
		for _, c := range columns {
			fmt.Fprintf(w, "\t%s", report.Number(value(c.costs)))
		}
	}
	row("all", func(costs map[string]float64) (sum float64) {
		for name, v := range costs {
			if name != allocating {
				sum += v
			}
		}
		return sum
	})
	for _, s := range slices.Concat(categories, fallbackCategories, []category{{name: elsewhere}}) {
		row("  "+s.name, func(costs map[string]float64) float64 { return costs[s.name] })
	}
	if cfg.resource == "cpu" {
		row("included above: "+allocating, func(costs map[string]float64) float64 { return costs[allocating] })
	}
	fmt.Fprint(w, "\n\n")
	return w.Flush()
}

// perCallOf returns one process's cost per call in each category.
func perCallOf(cfg breakdownConfig, p fleet.ProfileInfo, part string) (map[string]float64, error) {
	path := filepath.Join(cfg.dir, p.Base()+"-"+part)
	kind := profileKinds[cfg.resource]
	prof, err := readProfile(path + "." + kind.file + ".pprof")
	if err != nil {
		return nil, err
	}
	if kind.file == "allocs" {
		before, err := readProfile(path + ".before.pprof")
		if err != nil {
			return nil, err
		}
		before.Scale(-1)
		if prof, err = profile.Merge([]*profile.Profile{prof, before}); err != nil {
			return nil, err
		}
	}
	parts := map[string]float64{}
	for _, s := range prof.Sample {
		v := float64(s.Value[kind.value]) / kind.unit / float64(p.Calls)
		stack := functions(s)
		parts[categorize(stack)] += v
		if slices.ContainsFunc(stack, func(f string) bool { return strings.HasPrefix(f, "runtime.mallocgc") }) {
			parts[allocating] += v
		}
	}
	return parts, nil
}

func readProfile(path string) (*profile.Profile, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return profile.Parse(f)
}

// functions returns the function names on a sample's stack, innermost first.
func functions(s *profile.Sample) (names []string) {
	for _, l := range s.Location {
		for _, line := range l.Line {
			names = append(names, line.Function.Name)
		}
	}
	return names
}

// categorize returns the name of a stack's category.
func categorize(stack []string) string {
	for _, s := range categories {
		for _, f := range stack {
			if s.matches(f) {
				return s.name
			}
		}
	}
	for _, f := range stack {
		for _, s := range fallbackCategories {
			if s.matches(f) {
				return s.name
			}
		}
	}
	return elsewhere
}

func (c category) matches(function string) bool {
	return slices.ContainsFunc(c.patterns, func(part string) bool { return strings.Contains(function, part) })
}

// breakdownConfig holds the arguments of the breakdown benchmark.
type breakdownConfig struct {
	dir      string
	resource string // a key of profileKinds
}

func parseBreakdown(args []string, errOut io.Writer) (cfg breakdownConfig, err error) {
	if len(args) > 0 && !strings.HasPrefix(args[0], "-") {
		cfg.dir = args[0]
		args = args[1:]
	}
	err = cli.Parse("breakdown DIR", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&cfg.resource, "of", "cpu", "`resource` to break down: cpu, allocs or bytes")
	}, func() error {
		return errors.Join(cli.ErrorIf(cfg.dir == "", "missing argument: the directory written by -profile"),
			cli.ErrorIf(profileKinds[cfg.resource].text == "", "-of must be cpu, allocs or bytes"))
	})
	return cfg, err
}
