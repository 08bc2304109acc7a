package simulation

import (
	"fmt"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
)

// staleDirectory is a power cut after which the hosts start with the disks that they had
// Fault.Extra earlier.
const staleDirectory = "stale directory"

// settleTime separates a staleDirectory fault from the earlier faults.
const settleTime = 4 * time.Second

// addStaleDirectories ends some plans with an outage, after which some but not all replicas have
// older copies of their disks. The copies are taken during the other faults, so they can be from
// earlier epochs and incarnations. The outage follows those faults, because an intact replica has
// to be reachable.
func (p *Plan) addStaleDirectories() {
	d := newRNG(p.Seed, 36)
	if p.Disks == journal.InMemory || p.Second != nil || !d.percent(40) {
		return
	}
	if slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Kind == isolate }) {
		return // plans with an isolate fault need a healthy primary
	}
	p.Faults = slices.DeleteFunc(p.Faults, func(f Fault) bool { return f.At >= p.HealAt })
	for i, f := range p.Faults {
		p.Faults[i].For = min(f.For, p.HealAt-f.At)
	}
	roles := []string{"primary"}
	for i := range p.Replicas - 1 {
		roles = append(roles, fmt.Sprintf("backup%d", i))
	}
	at := p.HealAt + settleTime
	if d.percent(80) { // a full disk forces a checkpoint
		for _, role := range roles {
			p.Faults = append(p.Faults, Fault{At: at - 500*time.Millisecond, For: 100 * time.Millisecond,
				Kind: "disk full", Hosts: []string{role}})
		}
	}
	d.Shuffle(len(roles), func(i, j int) { roles[i], roles[j] = roles[j], roles[i] })
	stale := 1 + d.IntN(p.Replicas-1)
	if p.journalsMayLag() && p.Replicas > 2 { // a single intact disk may be the slowest
		stale = min(stale, p.Replicas-2)
	}
	const longest = 4 * time.Second // a replica that stays alone for 10 s may serve without the others
	p.Faults = append(p.Faults, Fault{At: at, For: d.between(10*time.Millisecond, longest/2), Kind: staleDirectory,
		Hosts: roles[:stale], Extra: d.between(time.Millisecond, oneOf(d, at, 3*time.Second))})
	for _, role := range roles[stale:] {
		if d.percent(90) {
			p.Faults = append(p.Faults,
				Fault{At: at, For: d.between(10*time.Millisecond, longest), Kind: "power cut", Hosts: []string{role}})
		}
	}
	p.Load += at + longest - p.HealAt
	p.HealAt = at + longest
}

// snapshotDisks takes the copies for a later staleDirectory fault.
func (n *nemesis) snapshotDisks() {
	n.disks.snapshots = nil
	for _, d := range n.r.disks {
		snapshot := d.Snapshot()
		snapshot.SetLatency(syncLatency) // the end of a slowDisk fault would not reach the copy
		n.disks.snapshots = append(n.disks.snapshots, snapshot)
	}
}

// restoreDisks kills the hosts and replaces their disks with the copies. It returns a function that
// restarts them, or nil if the other replicas are not known to be intact.
func (n *nemesis) restoreDisks(hosts []string) (undo func()) {
	inSync := n.view().InSync
	if !n.isServing() || len(inSync) < n.r.plan.Replicas || slices.ContainsFunc(inSync, n.hasEnded) {
		return nil
	}
	var restarts []func()
	for _, m := range inSync {
		if !slices.Contains(hosts, m.Name) {
			continue
		}
		i := hostIndex(m.Name)
		restart := n.crash(i, "power cut")
		if restart == nil {
			continue
		}
		restarts = append(restarts, restart)
		usable := hasIncarnation(n.disks.snapshots[i], m)
		n.mu.Lock()
		n.r.disks[i] = n.disks.snapshots[i]
		if usable {
			n.disks.rolledBack = true
		} else {
			n.disks.lost[m] = true
		}
		n.mu.Unlock()
	}
	return func() {
		for _, restart := range restarts {
			restart()
		}
	}
}

// hasEnded reports whether an incarnation has crashed.
func (n *nemesis) hasEnded(m election.Member) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.gone[m]
}

// hasIncarnation reports whether m has written the journal on a disk that is not in use.
func hasIncarnation(d *fakedisk.Disk, m election.Member) bool {
	defer d.Crash()
	past, err := d.Open().Load()
	return err == nil && slices.Contains(past.Incarnations, m.Incarnation)
}
