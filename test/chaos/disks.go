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

	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// This file has replicas that keep their states on disks, and what befalls these. Only there may
// all replicas of a group die at once.
//
// Each replica has a small file system of its own, in memory, which is filled up. That a disk is
// slow, hangs or fails, its process plays: see ledger.Disk.

// diskSize is what docs/production.md says that a small state needs.
const diskSize = 256 << 20

// ailment is what a phase has done to a replica's disk.
type diskFault struct {
	diskFaulty bool // it is, or was in this phase
	filler     *os.File
	stopFill   chan struct{} // closed to end who takes all that becomes free; nil: nobody does
	fillDone   chan struct{} // closed when that has ended
}

func (n *node) disk() string { return filepath.Join(n.w.dir, n.host+".disk") }

// diskArguments are those of a process that keeps its state in this folder of a disk.
func (n *node) diskArguments(subdir string) []string {
	if n.w.disks == "" {
		return nil
	}
	return []string{"-disk", filepath.Join(n.disk(), subdir), "-durability", n.w.disks}
}

// giveDisks gives each replica a disk. Without namespaces it is a folder, which is never full.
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

// takeDisks gives the memory back.
func (w *world) unmountDisks() (err error) {
	for _, n := range w.replicas {
		n.freeDisk()
		if Inside() {
			err = errors.Join(err, unix.Unmount(n.disk(), unix.MNT_DETACH))
		}
	}
	return err
}

// fill takes all that is free on the disk.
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

// keepFull takes what becomes free, too, until the disk is emptied.
func (n *node) keepFull() {
	n.stopFill, n.fillDone = make(chan struct{}), make(chan struct{})
	go func() {
		defer close(n.fillDone)
		for tick := time.Tick(time.Millisecond); ; {
			select {
			case <-tick:
				_ = n.fill() // there is room again, or there isn't
			case <-n.stopFill:
				return
			}
		}
	}()
}

// empties makes room again.
func (n *node) freeDisk() {
	if n.stopFill != nil {
		close(n.stopFill)
		<-n.fillDone
	}
	if n.filler != nil {
		n.filler.Close()
		_ = os.Remove(n.filler.Name()) // else it is full still, which is noticed
	}
	n.stopFill, n.fillDone, n.filler = nil, nil, nil
}

// killAll kills all replicas of a group, if what they hold is on their disks.
func killAll(_ context.Context, p *phase) (string, error) {
	if p.w.etcdStale || !p.group.isDurable() {
		return "", nil
	}
	var killed []string
	for _, r := range p.group.replicas {
		if r.isRunning() {
			r.kill()
			killed = append(killed, r.host)
		}
	}
	p.replicaImpaired, p.group.down, p.group.wasDown = true, true, true
	return strings.Join(killed, " "), nil
}

// fillDisk fills a replica's disk: once, or for good, so that its journal fails when it has used
// what it has kept back.
func fillDisk(ctx context.Context, p *phase) (string, error) {
	r := p.pickHealthyDisk()
	if r == nil || !Inside() {
		return "", nil
	}
	if p.rng.IntN(2) == 0 {
		r.diskFaulty, p.replicaImpaired = true, true
		return r.host + "'s", r.fill()
	}
	if !p.allowDiskFailure(ctx, r) {
		return "", nil
	}
	if err := r.fill(); err != nil {
		return "", err
	}
	r.keepFull()
	return r.host + "'s, and stays full", nil
}

// diskOf draws a replica that runs, and has a disk to which nothing has happened yet: the primary,
// or any.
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

// mayFail notes that a replica will end by itself, unless the group needs it.
func (p *phase) allowDiskFailure(ctx context.Context, r *node) bool {
	r.diskFaulty = true
	r.diskFaulty = p.allowLoss(ctx, r)
	p.replicaImpaired = p.replicaImpaired || r.diskFaulty
	return r.diskFaulty
}

// keepsAll says whether a group has on its disks all that it must, though all its processes die
// now. At Async that is so while no disk is in trouble.
func (g *group) isDurable() bool {
	return g.w.disks == "Sync" ||
		g.w.disks == "Async" && !slices.ContainsFunc(g.replicas, func(n *node) bool { return n.diskFaulty })
}

// ail makes a replica's disk slow, lets it hang, or lets it fail.
func injectDiskFault(d func(*phase) (ledger.Disk, string)) func(context.Context, *phase) (string, error) {
	return func(ctx context.Context, p *phase) (string, error) {
		r := p.pickHealthyDisk()
		disk, detail := d(p)
		if r == nil || disk.Fails && !p.allowDiskFailure(ctx, r) {
			return "", nil
		}
		r.diskFaulty, p.replicaImpaired = true, true
		return r.host + detail, r.command(ctx, ledger.Command{Do: ledger.DoDisk, Disk: &disk})
	}
}

func slowDisk(p *phase) (ledger.Disk, string) {
	delay := time.Duration(1+p.rng.IntN(100)) * time.Millisecond
	return ledger.Disk{Delay: delay}, fmt.Sprintf("'s, by %v", delay)
}

// hangs: after 5 s a replica is given up for it (docs/production.md).
func hungDisk(p *phase) (ledger.Disk, string) {
	if p.rng.IntN(3) == 0 {
		p.hold = max(p.hold, time.Duration(5000+p.rng.IntN(3000))*time.Millisecond)
	}
	return ledger.Disk{Hangs: true}, "'s"
}

func failingDisk(*phase) (ledger.Disk, string) { return ledger.Disk{Fails: true}, "'s" }

// failed says whether the process has ended by itself, as it does when its disk is full or broken.
func (n *node) failed() bool { return n.diskFaulty && n.process != nil && n.process.Exited() }

// mend ends what the process plays.
func (n *node) repairDisk(ctx context.Context) error {
	err := n.command(ctx, ledger.Command{Do: ledger.DoDisk, Disk: new(ledger.Disk)})
	if n.failed() {
		return nil
	}
	return err
}

// supervise starts replicas again that have failed.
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
