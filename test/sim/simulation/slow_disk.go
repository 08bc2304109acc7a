package simulation

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/timeouts"
	"github.com/understudy-rpc/understudy/journal"
)

const (
	// slowDisk makes each sync of a replica take Fault.Extra.
	slowDisk = "disk slow"

	fellBehind = "a member was evicted because its disk fell behind"
)

// journalsMayLag reports whether replies need not wait for the slowest disk, so that one in-sync
// journal may lack accepted writes.
func (p Plan) journalsMayLag() bool { return p.isDurable() && p.MinInSync > 1 }

// addSlowDisk gives the disks of some plans unequal speeds. While one lags, a second replica may
// fail. The power then fails everywhere, and any one disk is lost.
func (p *Plan) addSlowDisk() {
	d := newRNG(p.Seed, 3802)
	isolates := slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == isolate })
	if p.Disks == journal.InMemory || p.Replicas < 3 || p.Second != nil || isolates ||
		p.HealAt < 500*time.Millisecond || !d.percent(50) {
		return
	}
	p.Level = understudy.Stable
	p.Disks = journal.Sync
	p.MinInSync = 2
	p.StablePct = 0
	roles := []string{"primary"}
	for i := range p.Replicas - 1 {
		roles = append(roles, fmt.Sprintf("backup%d", i))
	}
	d.Shuffle(len(roles), func(i, j int) { roles[i], roles[j] = roles[j], roles[i] })
	at := d.between(0, p.HealAt/3)
	cut := d.between(at+100*time.Millisecond, p.HealAt-time.Millisecond)
	latency := oneOf(d, d.between(2*time.Millisecond, 50*time.Millisecond), d.between(time.Second, 4*time.Second))
	if lag := timeouts.From(0).DiskLag(); latency > lag && newRNG(p.Seed, 3803).percent(50) {
		// Most runs are too short for an eviction.
		p.Load += 2 * lag
		p.HealAt += 2 * lag
		cut += 2 * lag
	}
	p.Faults = append(p.Faults,
		Fault{At: at, For: cut - at + time.Millisecond, Kind: slowDisk, Hosts: roles[:1], Extra: latency},
		Fault{At: at, For: cut - at, Kind: slowDisk, Hosts: roles[1:2], Extra: d.between(0, 3*time.Millisecond)})
	if d.percent(50) {
		p.Faults = append(p.Faults, Fault{At: cut - d.between(0, min(cut-at, 300*time.Millisecond)),
			For: d.between(400*time.Millisecond, 2*time.Second), Kind: "power cut", Hosts: roles[1:2]})
	}
	lost := d.IntN(p.Replicas)
	for i := range p.Replicas {
		f := Fault{At: cut, For: d.between(10*time.Millisecond, oneOf(d, 100*time.Millisecond, 3*time.Second)),
			Kind: "power cut", Hosts: roles[i : i+1]}
		if i == lost {
			f.Kind = "disk lost"
		}
		p.Faults = append(p.Faults, f)
	}
	slices.SortStableFunc(p.Faults, func(a, b Fault) int { return cmp.Compare(a.At, b.At) })
}

func (n *nemesis) slowDownDisk(i int, latency time.Duration) (undo func()) {
	d := n.r.disks[i]
	d.SetLatency(latency)
	return func() { d.SetLatency(syncLatency) }
}
