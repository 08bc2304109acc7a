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

// This file has groups that keep what they hold on disks, and what befalls these. Only there may
// all replicas die at once.

// power draws disks, and that several replicas die in one instant: by a power cut, after which
// their disks have only what they had synced, or as processes. Some disks are lost, too.
func (p *Plan) power(d dice) {
	p.Disks = oneOf(d, journal.Async, journal.Sync)
	// An etcd that was restored is a lost etcd: what all have only on disk, it may say of others.
	p.Faults = slices.DeleteFunc(p.Faults, func(f Fault) bool {
		return slices.Contains([]string{"store emptied", "store restored", "store keys"}, f.Kind)
	})
	if d.percent(50) {
		p.Level = understudy.Stable
	}
	for range 1 + d.IntN(2) {
		f := Fault{At: d.between(50*time.Millisecond, p.Heal), Kind: oneOf(d, "power cut", "power cut", "crash")}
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
			At:    d.between(50*time.Millisecond, p.Heal),
			For:   oneOf(d, d.between(10*time.Millisecond, time.Second), d.between(time.Second, 8*time.Second)),
			Kind:  oneOf(d, "disk hangs", "disk hangs", "disk full", "disk fails"),
			Hosts: []string{oneOf(d, "primary", fmt.Sprintf("backup%d", d.IntN(p.Replicas-1)))},
		})
	}
}

// syncTakes is how long a disk takes for a sync.
const syncTakes = 200 * time.Microsecond

// disturbDisk lets a disk hang, or be full, for a while.
func (n *nemesis) disturbDisk(i int, kind string) (undo func()) {
	disturb := n.r.disks[i].Hang
	if kind == "disk full" {
		disturb = n.r.disks[i].Fill
	}
	disturb(true)
	return func() { disturb(false) }
}

// kill ends a process at once. What it has written is there, unless the power is cut.
func (n *nemesis) kill(i int) {
	n.r.cluster.Crash(i)
	n.r.abroad(i).suffers((*simnet.Network).Kill)
	n.r.disks[i].Leave()
}

// keepsAll says whether a disk that comes back has all that a caller can have accepted.
func (p Plan) keepsAll() bool { return p.Level == understudy.Stable && p.Disks == journal.Sync }

// unsynced is how old something may be at a power cut that isn't on the disk yet, with the way
// there.
const unsynced = 60 * time.Millisecond

// unwritten is how old something may be that a primary holds alone and hasn't written yet, when its
// process dies: the record before it is on its way to the disk.
const unwritten = 5 * time.Millisecond

// disks is what has befallen them.
type disks struct {
	lost   map[election.Member]bool // incarnations that had one that is lost
	struck []string                 // how each replica's was, since it ran; empty: it wasn't
	lacks  []time.Duration          // from when on what was accepted may not be there
	runs   []process                // of each replica's process
	needed bool                     // no in-sync replica was left at some time, but on disks
	hit    bool                     // the power was cut, or a disk was lost

	snapshots []*fakedisk.Disk // of each replica, for a staleDirectory fault
}

// process is when a replica's process began, and when one ended before whose last turns may not be
// on the disk yet: whoever has died syncs nothing.
type process struct{ began, ended time.Duration }

// Loss says what has befallen a run's disks.
type Loss struct {
	Since []time.Duration // from when on what was accepted may not be on a disk
	Disks int             // how many were lost
	Hung  bool            // some disk has lacked for long what its replica held
	May   bool            // what was accepted may be lost: whoever has accepted it is told
	Hit   bool            // some disk lost its power, or was lost: else only processes have died
}

func (n *nemesis) loss() Loss {
	n.mu.Lock()
	defer n.mu.Unlock()
	d := n.disks
	return Loss{
		Hit: d.hit, Since: d.lacks, Disks: len(d.lost), May: d.needed && len(d.lacks) > 0 && !n.r.plan.keepsAll(),
		Hung: slices.ContainsFunc(n.r.plan.Faults, func(f Fault) bool { return f.Kind == "disk hangs" }),
	}
}

// strike notes what befalls the disk of a replica that dies. Called with mu held.
func (n *nemesis) strike(i int, kind string) {
	if kind != "power cut" && kind != "disk lost" {
		return
	}
	n.disks.struck[i], n.disks.hit = kind, true
	at := n.r.elapsed()
	if was := n.disks.runs[i]; was.ended > 0 && at < was.began+unsynced {
		at = was.ended
	}
	n.disks.lacks = append(n.disks.lacks, at-unsynced)
	if kind == "disk lost" {
		for _, m := range n.lives(i) {
			n.disks.lost[m] = true
		}
	}
}

// bury ends what is left of a replica that has died, and of what its disk had.
func (n *nemesis) bury(i int) {
	n.mu.Lock()
	struck := n.disks.struck[i]
	n.disks.struck[i] = ""
	n.mu.Unlock()
	n.r.abroad(i).suffers((*simnet.Network).Kill)
	n.r.cluster.Kill(i)
	switch struck {
	case "power cut":
		n.r.disks[i].CutPower()
	case "disk lost":
		n.r.disks[i].Leave()
		n.r.disks[i] = fakedisk.New(n.r.plan.Disks, syncTakes)
	}
}

// isLed says whether some replica leads, and is ready: then each in-sync one holds what it must.
// One that was deposed may not know it yet.
func (n *nemesis) isLed() bool {
	epoch := uint64(n.r.cluster.View().Epoch)
	for i := range n.r.plan.Replicas {
		s := n.r.cluster.Replica(i).Status()
		if !n.isCrashed(i) && s.Role == replica.Leading && s.WaitsFor == "" && s.Epoch == epoch {
			return true
		}
	}
	return false
}

// mayLose says whether the group can do without a disk: another in-sync replica has its own, and
// none waits for this one, as one does that has come back from a power cut by now. Called with mu
// held.
func (n *nemesis) mayLose(i int, isLed bool) bool {
	if n.holding {
		return false
	}
	inSync := n.lockedView().InSync
	if !slices.ContainsFunc(inSync, func(m election.Member) bool { return number(m.Name) != i && !n.disks.lost[m] }) {
		return false
	}
	waits := slices.ContainsFunc(inSync, func(m election.Member) bool {
		return number(m.Name) != i && !n.crashed[number(m.Name)] // who starts again is told not to
	})
	return isLed || n.r.plan.keepsAll() || !waits
}

// accepts says whether an operator accepts that something is lost: a disk of an in-sync replica is,
// nobody leads, and the others would wait for it.
func (n *nemesis) accepts() bool {
	if n == nil || n.r.plan.Disks == journal.InMemory || n.r.plan.keepsAll() || n.isLed() {
		return false
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	accepts := slices.ContainsFunc(n.lockedView().InSync, func(m election.Member) bool { return n.disks.lost[m] })
	if accepts {
		n.r.coverage.add(lossAccepted, 1)
	}
	return accepts
}

// spares says whether what was accepted then was on all disks in time.
func (l Loss) spares(at time.Duration) bool {
	return l.Disks == 0 && !l.Hung &&
		!slices.ContainsFunc(l.Since, func(since time.Duration) bool { return at > since })
}
