package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/google/pprof/profile"
)

// profileInfo describes the profiles of one burst. It is stored next to them as JSON.
type profileInfo struct {
	System    string   `json:"system"`
	Callers   int      `json:"callers"`
	Calls     int      `json:"calls"`
	Processes []string `json:"parts"` // process names, as in <base>-<process>.cpu.pprof
}

func (p profileInfo) base() string { return fmt.Sprintf("%s-%d", p.System, p.Callers) }

func writeProfileInfo(dir string, p profileInfo) error {
	b, err := json.Marshal(p)
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(dir, p.base()+".json"), b, 0o644)
}

// category is a row of the breakdown. It matches a function whose name contains one of its
// patterns.
type category struct {
	name     string
	patterns []string
}

const library = "github.com/understudy-rpc/understudy/"

const nodePackage = library + "replica/internal/node."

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
		[]string{library + "internal/client.(*Link)", library + "replica/internal/core/member.(*ClientStream)"}},
	{"null messages, heartbeats, acks",
		[]string{nodePackage + "sendToBackup", nodePackage + "(*primaryLoop).nullMessageLoop",
			nodePackage + "(*incarnation).replicate", nodePackage + "(*incarnation).receiveFromBackup",
			nodePackage + "(*incarnation).startAcks", nodePackage + "(*peerServer)"}},
	// Only the handlers themselves: on the primary, an executor frame encloses the whole call.
	{"handler execution", []string{"main.(*adder).Add", "main.(*adder).add", "main.(*adder).Repeat", "main.tableKV."}},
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

// breakdownMain runs the breakdown subcommand, which prints per-call costs from saved profiles.
func breakdownMain(cfg breakdownConfig, out io.Writer) error {
	files, err := filepath.Glob(filepath.Join(cfg.dir, "*.json"))
	if err != nil {
		return err
	}
	var all []profileInfo
	for _, file := range files {
		b, err := os.ReadFile(file)
		if err != nil {
			return err
		}
		var p profileInfo
		if err := json.Unmarshal(b, &p); err != nil {
			return fmt.Errorf("%s: %w", file, err)
		}
		all = append(all, p)
	}
	if len(all) == 0 {
		return fmt.Errorf("%s has no profiles", cfg.dir)
	}
	slices.SortFunc(all, func(a, b profileInfo) int {
		return cmp.Or(cmp.Compare(a.Callers, b.Callers), cmp.Compare(systemIndex(a.System), systemIndex(b.System)))
	})
	for len(all) > 0 {
		n := 1
		for n < len(all) && all[n].Callers == all[0].Callers {
			n++
		}
		if err := breakdown(cfg, all[:n], out); err != nil {
			return err
		}
		all = all[n:]
	}
	return nil
}

func systemIndex(name string) int {
	return slices.IndexFunc(systems, func(s system) bool { return s.name == name })
}

// breakdown writes a table with one row per category and one column per process.
func breakdown(cfg breakdownConfig, all []profileInfo, out io.Writer) error {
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
			fmt.Fprintf(w, "\t%s", formatNumber(value(c.costs)))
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
func perCallOf(cfg breakdownConfig, p profileInfo, part string) (map[string]float64, error) {
	path := filepath.Join(cfg.dir, p.base()+"-"+part)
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
