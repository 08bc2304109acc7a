package fakedisk

import (
	"errors"
	"fmt"
	"slices"
)

// Snapshot returns a disk with the durable contents of d, like a snapshot of a volume. Its journal
// cannot detect that it is a copy.
func (d *Disk) Snapshot() *Disk {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.with(d.durable)
}

// Copy is like Snapshot, but models a copy of the files: the journal sets Contents.Copied.
func (d *Disk) Copy() *Disk {
	d.mu.Lock()
	defer d.mu.Unlock()
	s := d.durable
	s.copied = true
	return d.with(s)
}

// with returns a disk of the same kind that contains s.
func (d *Disk) with(s state) *Disk {
	return &Disk{durability: d.durability, latency: d.latency, unlimited: d.unlimited,
		written: s.clone(), flushed: s.clone(), durable: s.clone()}
}

// Aside returns the journals that were set aside on this disk, oldest first.
func (d *Disk) Aside() []*Disk {
	d.mu.Lock()
	defer d.mu.Unlock()
	return slices.Clone(d.aside)
}

// SetAside implements journal.Journal. It fails while the disk is full.
func (j *Journal) SetAside(uint64) (string, error) {
	d := j.disk
	d.mu.Lock()
	defer d.mu.Unlock()
	switch {
	case j.err != nil:
		return "", j.err
	case d.full:
		return "", errors.New("fakedisk: the disk is full")
	}
	d.aside = append(d.aside, d.with(d.written))
	return fmt.Sprintf("ahead-%d", len(d.aside)), nil
}
