//go:build linux

// Package chaos injects random faults into a cluster of real processes: replicas and clients of the
// ledger service, and three etcd nodes. After every few faults it checks that the group recovers,
// that the replicas agree, and that every reply matches the execution history. Most scenarios add
// disks, and a second group whose nested calls must also execute exactly once.
//
// Each process has its own host, which is a network namespace or sits behind a TCP relay. Faults
// include killed and suspended processes, one-way and two-way partitions, reset and half-open
// connections, disk faults, loss of etcd's quorum or data, and duplicate replicas. The seed
// determines the random choices but not the timing, so runs are not exactly reproducible.
package chaos

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// A network connects the hosts. Its methods are called from one goroutine.
type network interface {
	fmt.Stringer
	addr(host string) string      // the host's IP address
	on(host string) []string      // command prefix that runs a program on the host
	via(host string) string       // address of the host's relay, or ""
	drop(directions []pair) error // discards traffic in these directions until heal
	heal() error
	reset(a, b string) error // resets every connection between two hosts, at both ends
	close() error
}

// Config configures Run.
type Config struct {
	Seed     uint64
	Duration time.Duration      // total, divided evenly among the levels
	Levels   []understudy.Level // run in sequence, each with a new cluster
	Groups   int                // 1, 2 (with nested calls), or 0 for random
	Disks    string             // Async, Sync, none, or empty for random
	Faults   []string           // names of the faults to inject; empty for the default set
	Bin      string             // directory passed to Build
	Dir      string             // for logs and etcd's data
	Relays   bool               // use TCP relays instead of namespaces
	Clocks   bool               // the binaries were built with adjustable clocks
	Out      io.Writer          // receives one line per fault
	// Tables makes the services use tables and keys at two of every three levels.
	Tables bool
	// QuorumCommit replaces each level and disk mode with Stable and Sync, and gives the groups a
	// floor of 2 and quorum commit.
	QuorumCommit bool
	// DefaultFloor leaves the groups the library's floor, which is 2. Otherwise their floor is 1.
	DefaultFloor bool
}

// A Report summarizes a run.
type Report struct {
	faults                                         []fault
	calls, lost, duplicated, contradicted, excused int
	gone                                           int // unwarranted failovers and evictions
}

// Run injects faults for c.Duration. It returns an error if a guarantee is violated or ctx is done.
// Unless c.Relays is set, it must run in a process started by Enter.
func Run(ctx context.Context, c Config) (r Report, err error) {
	drawn, err := kindsByName(c.Faults)
	if err != nil {
		return r, err
	}
	drawn = slices.DeleteFunc(drawn, func(k faultKind) bool {
		return k.name == clockStepped && !c.Clocks || k.name == etcdPartitioned && c.Relays // unsupported in this setup
	})
	var n network
	if c.Relays {
		n, err = newRelays(allHosts()...)
	} else {
		n, err = newNamespaceNet(allHosts()...)
	}
	if err != nil {
		return r, err
	}
	defer func() { err = errors.Join(err, n.close()) }()
	begun := process.Now()
	log := func(format string, args ...any) {
		fmt.Fprintf(c.Out, "%7.1f s  %s\n", (process.Now() - begun).Seconds(), fmt.Sprintf(format, args...))
	}
	log("seed %d, %v", c.Seed, n)
	rng := rand.New(rand.NewPCG(c.Seed, 0))
	for _, s := range c.scenarios(rng) {
		if err := r.runScenario(ctx, c, s, drawn, n, rng, log); err != nil {
			return r, fmt.Errorf("%v: %w", s, err)
		}
	}
	return r, nil
}

// A scenario is the cluster configuration for one part of a run.
type scenario struct {
	level  understudy.Level
	second bool   // there is a second group, which the first one's handlers call
	disks  string // journal durability: Async, Sync, or empty for no disks
	tables bool   // the services use tables and keys
	dir    string // of its logs and data, in Config.Dir

	quorumCommit bool
	defaultFloor bool
}

func (s scenario) String() string {
	text := "one group"
	if s.second {
		text = "two groups"
	}
	if s.tables {
		text += " with tables"
	}
	if s.disks != "" {
		text += ", disk durability " + s.disks
	}
	if s.quorumCommit {
		text += ", quorum commit"
	} else if s.defaultFloor {
		text += ", the default floor"
	}
	return fmt.Sprintf("%s, at %v", text, s.level)
}

// scenarios picks one scenario per level. Of every three, two have a second group, and each has a
// different disk mode.
func (c Config) scenarios(rng *rand.Rand) (all []scenario) {
	seconds := rng.Perm(3)
	disks := rng.Perm(3)
	for i, level := range c.Levels {
		s := scenario{level: level, second: c.Groups == 2 || c.Groups == 0 && seconds[i%3] > 0, disks: c.Disks,
			tables: c.Tables && (c.Seed+uint64(i))%3 > 0, dir: level.String(), defaultFloor: c.DefaultFloor}
		switch s.disks {
		case "":
			s.disks = []string{"", "Async", "Sync"}[disks[i%3]]
		case "none":
			s.disks = ""
		}
		if c.QuorumCommit {
			s.level = understudy.Stable
			s.disks = "Sync"
			s.quorumCommit = true
			s.dir = fmt.Sprint("Quorum", i+1)
		}
		all = append(all, s)
	}
	return all
}

// runScenario runs phases in one scenario for its share of the total duration.
func (r *Report) runScenario(
	ctx context.Context, c Config, s scenario, drawn []faultKind, n network, rng *rand.Rand,
	log func(string, ...any),
) (err error) {
	w, err := newWorld(ctx, n, rng, s, c.Bin, filepath.Join(c.Dir, s.dir))
	defer func() {
		r.add(w)
		err = errors.Join(err, w.close())
	}()
	if err != nil {
		return err
	}
	log("%v", s)
	until := process.Now() + c.Duration/time.Duration(len(c.Levels))
	for process.Now() < until {
		p := &phase{w: w, kinds: drawn, rng: rng, log: log}
		err := p.run(ctx)
		r.faults = append(r.faults, p.faults...)
		if err != nil {
			if ctx.Err() == nil {
				w.dumpStacks()
			}
			return err
		}
	}
	for _, g := range w.groups {
		log("%s: %v", g.name, g.verdict)
	}
	return nil
}

// add adds the final verdicts of w's groups to the totals.
func (r *Report) add(w *world) {
	for _, g := range w.groups {
		v := g.verdict
		r.calls += v.Calls
		r.lost += v.Lost
		r.excused += v.Excused
		r.duplicated += v.Duplicated
		r.contradicted += v.Contradicted + v.Reordered + v.Refused + v.Stray
	}
	r.lost += w.unmasked + w.undone
	r.gone += w.gone
	r.contradicted += w.mismatches
}

// Write prints a table of latencies by fault kind and a summary line.
func (r Report) Write(out io.Writer) {
	latencies := map[string][]time.Duration{}
	for _, f := range r.faults {
		latencies[f.kind] = append(latencies[f.kind], f.maxLatency)
	}
	fmt.Fprintf(out, "\n%-32s %6s  %s\n%-32s %6s %8s %8s\n", "", "", "worst call latency", "fault", "count", "p50",
		"max")
	for _, k := range kinds {
		h := latencies[k.name]
		if len(h) == 0 {
			continue
		}
		slices.Sort(h)
		fmt.Fprintf(out, "%-32s %6d %6.2f s %6.2f s\n", k.name, len(h), h[len(h)/2].Seconds(), h[len(h)-1].Seconds())
	}
	if r.excused > 0 {
		fmt.Fprintf(out, "%d calls were lost in double faults; their clients got DataLoss or were killed\n", r.excused)
	}
	fmt.Fprintf(out, "faults=%d calls=%d lost=%d duplicated=%d contradicted=%d gone=%d\n",
		len(r.faults), r.calls, r.lost, r.duplicated, r.contradicted, r.gone)
}
