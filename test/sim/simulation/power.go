package simulation

import (
	"fmt"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// drawDiskFaults gives the replicas journals and adds simultaneous failures of several or all of
// them: process crashes, power cuts that discard unsynced writes, and lost disks.
func (p *Plan) drawDiskFaults(d rng) {
	p.Disks = oneOf(d, journal.Async, journal.Sync)
	// Skip faults that change the store's data. After a full outage, replicas cannot detect that a
	// restored store lists the wrong in-sync set.
	p.Faults = slices.DeleteFunc(p.Faults, func(f Fault) bool {
		return slices.Contains([]string{"store emptied", "store rollback", "keys deleted"}, f.Kind)
	})
	if d.percent(50) {
		p.Level = understudy.Stable
	}
	for range 1 + d.IntN(2) {
		f := Fault{At: d.between(50*time.Millisecond, p.HealAt), Kind: oneOf(d, "power cut", "power cut", "crash")}
		spared := d.IntN(3 * p.Replicas)
		for i := range p.Replicas {
			if i == spared {
				continue
			}
			f.Hosts = []string{"primary"}
			if i > 0 {
				f.Hosts = []string{fmt.Sprintf("backup%d", i-1)}
			}
			f.For = oneOf(d, d.between(10*time.Millisecond, 100*time.Millisecond),
				d.between(100*time.Millisecond, 3*time.Second))
			of := f
			if d.percent(8) {
				of.Kind = "disk lost"
			}
			p.Faults = append(p.Faults, of)
		}
	}
	for range d.IntN(3) {
		p.Faults = append(p.Faults, Fault{
			At:    d.between(50*time.Millisecond, p.HealAt),
			For:   oneOf(d, d.between(10*time.Millisecond, time.Second), d.between(time.Second, 8*time.Second)),
			Kind:  oneOf(d, "disk hangs", "disk hangs", "disk full", "disk fails"),
			Hosts: []string{oneOf(d, "primary", fmt.Sprintf("backup%d", d.IntN(p.Replicas-1)))},
		})
	}
}

const syncLatency = 200 * time.Microsecond

// injectDiskFault makes a disk hang or fill up until undo is called.
func (n *nemesis) injectDiskFault(i int, kind string) (undo func()) {
	disturb := n.r.disks[i].Hang
	if kind == "disk full" {
		disturb = n.r.disks[i].Fill
	}
	disturb(true)
	return func() { disturb(false) }
}

// kill crashes a replica's process. Its unsynced writes survive unless the power is cut too.
func (n *nemesis) kill(i int) {
	n.r.cluster.Crash(i)
	n.r.nestedClient(i).inject((*simnet.Network).Kill)
	n.r.disks[i].Crash()
}

// isDurable reports whether every accepted write is synced to the disks before its reply.
func (p Plan) isDurable() bool { return p.Level == understudy.Stable && p.Disks == journal.Sync }

// maxUnsynced is the maximum age of a write that a power cut may lose, including network delay.
const maxUnsynced = 60 * time.Millisecond

// maxUnwritten is the maximum age of an entry that a primary without backups may lose in a process
// crash, because it was queued behind the previous journal write.
const maxUnwritten = 5 * time.Millisecond

// disks tracks the disk faults of a run.
type disks struct {
	lost        map[election.Member]bool // incarnations whose disk was lost
	pending     []string                 // per replica, the disk fault to apply before it restarts, if any
	lossWindows []time.Duration          // writes accepted after any of these times may be lost
	runs        []process                // by replica index
	allDown     bool                     // at some point no in-sync replica was running
	damaged     bool                     // a disk lost power or was lost
	rolledBack  bool                     // an in-sync replica has an older copy of its own journal

	snapshots []*fakedisk.Disk // by replica index, for a staleDirectory fault
}

// process records when a replica's process started and when its predecessor crashed. The
// predecessor's last writes stay unsynced until the new process syncs them.
type process struct{ began, ended time.Duration }

// Loss describes the data loss that a run's disk faults allow.
type Loss struct {
	Since    []time.Duration // writes accepted after any of these times may not be on disk
	Disks    int             // number of lost disks
	Hung     bool            // a disk hung, so it may be missing older writes too
	Possible bool            // accepted writes may be lost; their clients must receive DataLoss
	Damaged  bool            // a disk lost power or was lost; otherwise only processes crashed
}

// with returns the loss that either group's faults allow.
func (l Loss) with(other Loss) Loss {
	return Loss{Since: slices.Concat(l.Since, other.Since), Disks: l.Disks + other.Disks, Hung: l.Hung || other.Hung,
		Possible: l.Possible || other.Possible, Damaged: l.Damaged || other.Damaged}
}

func (n *nemesis) loss() Loss {
	n.mu.Lock()
	defer n.mu.Unlock()
	d := n.disks
	return Loss{
		Damaged: d.damaged, Since: d.lossWindows, Disks: len(d.lost), Possible: d.allDown && len(d.lossWindows) > 0 &&
			!n.r.plan.isDurable(),
		Hung: slices.ContainsFunc(n.r.plan.Faults, func(f Fault) bool { return f.Kind == "disk hangs" }),
	}
}

// recordDiskFault records the power cut or disk loss of a crashing replica. n.mu must be held.
func (n *nemesis) recordDiskFault(i int, kind string) {
	if kind != "power cut" && kind != "disk lost" {
		return
	}
	n.disks.pending[i] = kind
	n.disks.damaged = true
	at := n.r.elapsed()
	if was := n.disks.runs[i]; was.ended > 0 && at < was.began+maxUnsynced {
		at = was.ended
	}
	n.disks.lossWindows = append(n.disks.lossWindows, at-maxUnsynced)
	if kind == "disk lost" {
		for _, m := range n.incarnations(i) {
			n.disks.lost[m] = true
		}
	}
}

// reap cleans up a crashed replica and applies its pending disk fault.
func (n *nemesis) reap(i int) {
	n.mu.Lock()
	fault := n.disks.pending[i]
	n.disks.pending[i] = ""
	n.mu.Unlock()
	n.r.nestedClient(i).inject((*simnet.Network).Kill)
	n.r.cluster.Kill(i)
	switch fault {
	case "power cut":
		n.r.disks[i].CutPower()
	case "disk lost":
		n.r.disks[i].Crash()
		n.r.disks[i] = fakedisk.New(n.r.plan.Disks, syncLatency)
	}
}

// isServing reports whether the current epoch has a ready primary. It compares epochs because a
// deposed primary may still report that role.
func (n *nemesis) isServing() bool {
	epoch := uint64(n.r.cluster.View().Epoch)
	for i := range n.r.plan.Replicas {
		s := n.r.cluster.Replica(i).Status()
		if !n.isCrashed(i) && s.Role == replica.RolePrimary && s.NotReadyReason == "" && s.Epoch == epoch {
			return true
		}
	}
	return false
}

// mayLoseDisk reports whether the group can survive the loss of replica i's disk. Another in-sync
// replica must have its disk, and no replica that has already restarted after a power cut may be
// waiting for this one. n.mu must be held.
func (n *nemesis) mayLoseDisk(i int, serving bool) bool {
	if n.holding {
		return false
	}
	inSync := n.lockedView().InSync
	intact := func(m election.Member) bool { return hostIndex(m.Name) != i && !n.disks.lost[m] }
	needed := 1
	if n.r.plan.journalsMayLag() && len(inSync) > 2 { // any one disk may be the slowest
		needed = 2
	}
	if len(slices.DeleteFunc(slices.Clone(inSync), func(m election.Member) bool { return !intact(m) })) < needed {
		return false
	}
	waits := slices.ContainsFunc(inSync, func(m election.Member) bool {
		return hostIndex(m.Name) != i && !n.crashed[hostIndex(m.Name)] // a crashed one restarts with forced recovery
	})
	// A primary stays ready while it retains crashed backups for MinInSync. If they have all
	// crashed, losing the primary is a full outage, and the restarted ones wait for its disk.
	survivor := slices.ContainsFunc(inSync, func(m election.Member) bool { return intact(m) && !n.gone[m] })
	return serving && survivor || n.r.plan.isDurable() || !waits
}

// wasDurable reports whether a write accepted at the given time reached all disks before any fault.
func (l Loss) wasDurable(at time.Duration) bool {
	return l.Disks == 0 && !l.Hung &&
		!slices.ContainsFunc(l.Since, func(since time.Duration) bool { return at > since })
}
