package simulation

import (
	"fmt"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/timeouts"
	"github.com/understudy-rpc/understudy/journal"
)

// A prologue is a schedule that precedes a plan's other faults. Each leads to a path in Rare that
// needs an otherwise healthy group for so long that random faults reach it about twice in 1,000
// seeds.

// prologueStart leaves the clients time to open their sessions.
const prologueStart = 50 * time.Millisecond

// drawPrologue gives some plans a prologue.
func (p *Plan) drawPrologue() {
	isolates := slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == isolate })
	if p.Scope == Backup || p.Hostile || p.Second != nil || isolates || p.Replicas < 3 {
		return
	}
	d := newRNG(p.Seed, 6200)
	switch {
	case p.Disks != journal.InMemory && d.percent(25):
		p.prependLaggingDisk(d)
	case p.Level != understudy.Stable && p.MinInSync == 1 && p.Passive == 0 && d.percent(30):
		p.prependBacklog(d)
	case p.Scope == Anything && d.percent(15):
		p.prependSilentClient(d)
	case p.Scope == Anything && d.percent(40):
		p.prependDeposedReader(d)
	}
}

// prepend puts faults before those of p, which it delays by length.
func (p *Plan) prepend(length time.Duration, faults ...Fault) {
	p.delayFaults(length)
	p.Faults = append(faults, p.Faults...)
}

// prependLaggingDisk slows one disk down until its replica is evicted.
func (p *Plan) prependLaggingDisk(d rng) {
	p.Level = understudy.Stable
	p.Disks = journal.Sync
	p.MinInSync = 2
	p.StablePct = 0
	lag := timeouts.From(0).DiskLag()
	host := oneOf(d, "primary", "backup0", "backup1")
	latency := d.between(lag*5/4, 2*lag)
	p.prepend(3*lag, Fault{At: prologueStart, For: 2 * lag, Kind: slowDisk, Hosts: []string{host}, Extra: latency})
}

// prependBacklog cuts the primary off from its backups for less than the failure timeout, during a
// burst. The replies to a client that calls rarely then have headers with many entries.
func (p *Plan) prependBacklog(d rng) {
	length := d.between(300*time.Millisecond, 400*time.Millisecond)
	var faults []Fault
	for i := range p.Replicas - 1 {
		hosts := []string{"primary", fmt.Sprintf("backup%d", i)}
		faults = append(faults, Fault{At: prologueStart, For: length, Kind: "drop", Hosts: hosts, Mode: "both"})
	}
	p.prepend(prologueStart+length, faults...)
	p.BurstUntil = length
	p.StablePct = 0     // such calls would wait for the backups
	p.StreamWorkers = 0 // a stream would carry the entries instead
}

// burstPause returns a worker's pause before its next call in the burst. The pauses of client 0
// grow, so that the entries between two of its calls pass the number that a header can hold.
func (p Plan) burstPause(d rng, now time.Duration, client int) time.Duration {
	if client == 0 {
		next := prologueStart
		for next <= now {
			next += next / 2
		}
		return next - now
	}
	others := (p.Clients - 1) * p.Workers
	return d.between(0, time.Duration(others)*500*time.Microsecond)
}

// prependSilentClient pauses a client for longer than a takeover waits for it, and crashes the
// primary. The client's connection to the successor stays open.
func (p *Plan) prependSilentClient(d rng) {
	length := timeouts.From(0).Reconcile() + d.between(100*time.Millisecond, time.Second)
	p.prepend(prologueStart+length,
		Fault{At: prologueStart, For: length, Kind: "pause", Hosts: []string{p.client(d)}},
		Fault{At: prologueStart + d.between(0, 5*time.Millisecond), For: d.between(20*time.Millisecond, time.Second),
			Kind: "crash", Hosts: []string{"primary"}})
}
