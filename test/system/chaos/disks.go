//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// Each replica's disk is a small tmpfs that can be filled. Slow, hung and failing disks are
// simulated inside the replica process; see ledger.Disk.

// diskSize is the documented disk requirement for a small state.
const diskSize = 256 << 20

// diskFault tracks the faults injected into a replica's disk.
type diskFault struct {
	diskFaulty  bool          // a fault was injected in this phase
	diskFailsAt time.Duration // from when that fault can fail the journal; 0 if it cannot
	filler      *os.File
	stopFill    chan struct{} // closed to stop keepFull; nil if it is not running
	fillDone    chan struct{} // closed when keepFull has stopped
}

func (n *node) disk() string { return filepath.Join(n.w.dir, n.host+".disk") }

// diskArguments returns the flags that put a replica's journal in subdir of the node's disk.
func (n *node) diskArguments(subdir string) []string {
	if n.w.disks == "" {
		return nil
	}
	return []string{"-disk", filepath.Join(n.disk(), subdir), "-durability", n.w.disks}
}

// mountDisks creates each replica's disk. Without namespaces it is a plain directory and cannot be
// filled.
func (w *world) mountDisks() error {
	for _, n := range w.replicas {
		if err := os.MkdirAll(n.disk(), 0o755); err != nil {
			return err
		}
		if !Inside() {
			continue
		}
		if err := unix.Mount("tmpfs", n.disk(), "tmpfs", 0, fmt.Sprintf("size=%d", diskSize)); err != nil {
			return fmt.Errorf("chaos: mount a disk: %w", err)
		}
	}
	return nil
}

// unmountDisks releases the disks' memory.
func (w *world) unmountDisks() (err error) {
	for _, n := range w.replicas {
		n.freeDisk()
		if Inside() {
			err = errors.Join(err, unix.Unmount(n.disk(), unix.MNT_DETACH))
		}
	}
	return err
}

// fill allocates all free space on the disk.
func (n *node) fill() error {
	if n.filler == nil {
		var err error
		if n.filler, err = os.Create(filepath.Join(n.disk(), "filler")); err != nil {
			return err
		}
	}
	info, err := n.filler.Stat()
	if err != nil {
		return err
	}
	at := info.Size()
	for size := int64(diskSize); size >= 4<<10; {
		switch err := unix.Fallocate(int(n.filler.Fd()), 0, at, size); {
		case errors.Is(err, unix.ENOSPC):
			size /= 2
		case errors.Is(err, unix.EINTR):
		case err != nil:
			return fmt.Errorf("chaos: fill a disk: %w", err)
		default:
			at += size
		}
	}
	return nil
}

// keepFull keeps allocating any freed space until freeDisk is called.
func (n *node) keepFull() {
	n.stopFill = make(chan struct{})
	n.fillDone = make(chan struct{})
	go func() {
		defer close(n.fillDone)
		for tick := time.Tick(time.Millisecond); ; {
			select {
			case <-tick:
				_ = n.fill() // retried on the next tick
			case <-n.stopFill:
				return
			}
		}
	}()
}

// freeDisk undoes fill and keepFull.
func (n *node) freeDisk() {
	if n.stopFill != nil {
		close(n.stopFill)
		<-n.fillDone
	}
	if n.filler != nil {
		n.filler.Close()
		_ = os.Remove(n.filler.Name()) // a disk that stays full fails the run later
	}
	n.stopFill = nil
	n.fillDone = nil
	n.filler = nil
}

// killAll kills all replicas of a group, provided that it can recover from disk.
func killAll(_ context.Context, p *phase) (string, error) {
	if p.w.etcdStale || !p.group.isDurable() {
		return "", nil
	}
	p.group.outage.begin(process.Now())
	var killed []string
	for _, r := range p.group.replicas {
		if r.isRunning() {
			r.kill()
			killed = append(killed, r.host)
		}
		p.markReplicaImpaired(r.host)
	}
	return strings.Join(killed, " "), nil
}

// fillDisk fills a replica's disk, either once or continuously. In the latter case the journal
// fails when its reserved space runs out.
func fillDisk(ctx context.Context, p *phase) (string, error) {
	r := p.pickHealthyDisk()
	if r == nil || !Inside() {
		return "", nil
	}
	if p.rng.IntN(2) == 0 {
		r.diskFaulty = true
		p.markReplicaImpaired(r.host)
		return r.host, r.fill()
	}
	if !p.allowDiskFailure(ctx, r) {
		return "", nil
	}
	if err := r.fill(); err != nil {
		return "", err
	}
	r.keepFull()
	return r.host + ", kept full", nil
}

// pickHealthyDisk picks the primary or a random running replica. It returns nil if that replica has
// no disk or already has a disk fault.
func (p *phase) pickHealthyDisk() *node {
	r := p.primary()
	if p.rng.IntN(2) == 0 {
		r = p.pick(p.group.replicas, (*node).isRunning)
	}
	if p.w.disks == "" || r == nil || r.diskFaulty {
		return nil
	}
	return r
}

// allowDiskFailure reports whether the group can survive r's exit, and if so marks r's disk faulty.
func (p *phase) allowDiskFailure(ctx context.Context, r *node) bool {
	r.diskFaulty = true
	r.diskFaulty = p.allowLoss(ctx, r)
	if r.diskFaulty {
		p.markReplicaImpaired(r.host)
		r.diskFailsAt = process.Now()
	}
	return r.diskFaulty
}

// recordUnmaskedDiskFailure marks the group as down if n has a failing disk, and no other replica
// can take its place. allowDiskFailure cannot foresee the later faults that cause this: n evicts
// the others in a partition, or n is the primary and etcd fails before a successor is elected.
func (p *phase) recordUnmaskedDiskFailure(ctx context.Context, n *node) {
	if n.diskFailsAt == 0 {
		return
	}

	if s, err := n.group.read(ctx); err == nil && len(s.InSync) == 1 && s.InSync[0].Name == n.host {
		n.group.outage.begin(n.diskFailsAt)
	}

	// A failed read does not show that etcd has failed: it may only have been slow. Until an
	// injected fault has disabled etcd, the group must fail over.
	if primary, _ := n.group.primary(); primary == n && p.etcdFailedAt != 0 {
		n.group.outage.begin(max(n.diskFailsAt, p.etcdFailedAt))
	}
}

// isDurable reports whether the group would lose no data if all its processes died now. At Async
// that requires healthy disks.
func (g *group) isDurable() bool {
	return g.w.disks == "Sync" ||
		g.w.disks == "Async" && !slices.ContainsFunc(g.replicas, func(n *node) bool { return n.diskFaulty })
}

// injectDiskFault returns an injector that applies the fault from d to one replica's disk.
func injectDiskFault(d func(*phase) (ledger.Disk, string)) func(context.Context, *phase) (string, error) {
	return func(ctx context.Context, p *phase) (string, error) {
		r := p.pickHealthyDisk()
		disk, detail := d(p)
		if r == nil || disk.Fails && !p.allowDiskFailure(ctx, r) {
			return "", nil
		}
		r.diskFaulty = true
		p.markReplicaImpaired(r.host)
		if disk.Hangs {
			r.diskFailsAt = process.Now() + hungDiskTimeout
		}
		return r.host + detail, r.command(ctx, ledger.Command{Do: ledger.DoDisk, Disk: &disk})
	}
}

func slowDisk(p *phase) (ledger.Disk, string) {
	delay := time.Duration(1+p.rng.IntN(100)) * time.Millisecond
	return ledger.Disk{Delay: delay}, fmt.Sprintf(", delay %v", delay)
}

// hungDiskTimeout is the time after which a replica with a hung disk counts as failed.
const hungDiskTimeout = 5 * time.Second

// hungDisk returns a fault that blocks disk writes. It sometimes extends the phase beyond
// hungDiskTimeout.
func hungDisk(p *phase) (ledger.Disk, string) {
	if p.rng.IntN(3) == 0 {
		p.hold = max(p.hold, hungDiskTimeout+time.Duration(p.rng.IntN(3000))*time.Millisecond)
	}
	return ledger.Disk{Hangs: true}, ""
}

func failingDisk(*phase) (ledger.Disk, string) { return ledger.Disk{Fails: true}, "" }

// failed reports whether the process has exited after a disk fault.
func (n *node) failed() bool { return n.diskFaulty && n.process != nil && n.process.Exited() }

// repairDisk clears the simulated disk faults.
func (n *node) repairDisk(ctx context.Context) error {
	err := n.command(ctx, ledger.Command{Do: ledger.DoDisk, Disk: new(ledger.Disk)})
	if n.failed() {
		return nil
	}
	return err
}

// supervise restarts replicas that exited after a disk fault.
func (w *world) supervise(ctx context.Context) error {
	for _, n := range w.replicas {
		if !n.failed() {
			continue
		}
		n.kill()
		if err := n.start(ctx); err != nil {
			return err
		}
	}
	return nil
}
