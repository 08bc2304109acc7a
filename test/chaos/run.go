//go:build linux

// Package chaos runs replicas of the journal service at each level, clients of it, and an etcd of
// three nodes, each a process on a host of its own, makes faults drawn from a seed, and says after
// every few of them whether the group came back, whether the replicas are in one state, and whether
// every caller was told the truth. Mostly there is a second group, which the handlers of the first
// one call: then each of these calls must be there once, too, whoever died in either group. And
// mostly replicas keep their states on disks, which get slow or full, hang or fail.
//
// The hosts are network namespaces on a bridge, or else there is a TCP relay before each. A fault
// is what a machine room does: processes killed and stopped, cables cut in one direction or both,
// connections reset or half-open, etcd without a quorum; and what people do: etcd's data deleted or
// restored, a process started twice, or where another one was, and replicas asked to end. The seed
// decides what is drawn; when it strikes, the machine decides, so that a seed repeats the kind of a
// run and not its course.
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

// A network is what the hosts are on. Its methods are called from one goroutine.
type network interface {
	fmt.Stringer
	addr(host string) string      // that its processes listen on
	on(host string) []string      // the command that runs another one there
	via(host string) string       // the relay that its processes dial through, or ""
	drop(directions []pair) error // loses what is sent in these directions, until heal
	heal() error
	reset(a, b string) error // resets every connection between two hosts, at both ends
	close() error
}

// Config is what a run is told.
type Config struct {
	Seed     uint64
	Duration time.Duration      // of the faults at all levels together
	Levels   []understudy.Level // one after the other, each with a group of its own
	Groups   int                // 2: handlers of one call another one; 1: one alone; 0: it is drawn
	Disks    string             // the replicas': Async, Sync or none; empty: it is drawn
	Faults   []string           // by their names; those that are drawn by themselves without it
	Bin      string             // where Build has put the processes
	Dir      string             // for logs and etcd's data
	Relays   bool               // instead of namespaces
	Clocks   bool               // Build was told to give replicas and clients clocks that can be stepped
	Out      io.Writer          // a line for each fault
}

// A Report is what a run has seen.
type Report struct {
	faults                                         []fault
	calls, lost, duplicated, contradicted, excused int
	gone                                           int // replicas that were healthy
}

// Run makes faults until the duration is over, a promise is broken, or ctx ends; the last two are
// errors. Without relays it must run in the process that Enter has started.
func Run(ctx context.Context, c Config) (r Report, err error) {
	drawn, err := kindsByName(c.Faults)
	if err != nil {
		return r, err
	}
	drawn = slices.DeleteFunc(drawn, func(k faultKind) bool {
		return k.name == clockStepped && !c.Clocks || k.name == etcdPartitioned && c.Relays // relays can't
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

// A scene is what plays for a share of the time.
type scenario struct {
	level  understudy.Level
	second bool   // there is a second group, which the first one's handlers call
	disks  string // Async or Sync; empty: the replicas have none
}

func (s scenario) String() string {
	text := "a group"
	if s.second {
		text = "two groups"
	}
	if s.disks != "" {
		text += ", on disks that are " + s.disks
	}
	return fmt.Sprintf("%s, at %v", text, s.level)
}

// scenes draws one for each level. Of three, two have a second group, and each has other disks.
func (c Config) scenarios(rng *rand.Rand) (all []scenario) {
	seconds, disks := rng.Perm(3), rng.Perm(3)
	for i, level := range c.Levels {
		s := scenario{level, c.Groups == 2 || c.Groups == 0 && seconds[i%3] > 0, c.Disks}
		switch s.disks {
		case "":
			s.disks = []string{"", "Async", "Sync"}[disks[i%3]]
		case "none":
			s.disks = ""
		}
		all = append(all, s)
	}
	return all
}

// at makes faults in one scene for its share of the time.
func (r *Report) runScenario(
	ctx context.Context, c Config, s scenario, drawn []faultKind, n network, rng *rand.Rand,
	log func(string, ...any),
) (err error) {
	w, err := newWorld(ctx, n, rng, s, c.Bin, filepath.Join(c.Dir, s.level.String()))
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

// add counts what the last verdicts on the world's groups say.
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

// Write writes the table, and the line that sums up.
func (r Report) Write(out io.Writer) {
	held := map[string][]time.Duration{}
	for _, f := range r.faults {
		held[f.kind] = append(held[f.kind], f.maxLatency)
	}
	fmt.Fprintf(out, "\n%-32s %6s  %s\n%-32s %6s %8s %8s\n", "", "", "longest call held up", "fault", "made", "p50",
		"max")
	for _, k := range kinds {
		h := held[k.name]
		if len(h) == 0 {
			continue
		}
		slices.Sort(h)
		fmt.Fprintf(out, "%-32s %6d %6.2f s %6.2f s\n", k.name, len(h), h[len(h)/2].Seconds(), h[len(h)-1].Seconds())
	}
	if r.excused > 0 {
		fmt.Fprintf(out, "%d calls were lost in two faults at once, and their callers told or killed\n", r.excused)
	}
	fmt.Fprintf(out, "faults=%d calls=%d lost=%d duplicated=%d contradicted=%d gone=%d\n",
		len(r.faults), r.calls, r.lost, r.duplicated, r.contradicted, r.gone)
}
