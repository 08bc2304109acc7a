//go:build disturbed

package main

import (
	"sync"
	"syscall"
	"time"

	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// faultyDisk delays, blocks or fails disk operations on the test's command.
type faultyDisk struct {
	mu      sync.Mutex // guards the fields below
	now     ledger.Disk
	changed chan struct{} // closed and replaced when the fault changes
}

func init() {
	f := &faultyDisk{changed: make(chan struct{})}
	disturb = f.set
	disk.Disturb = f.inject
}

func (f *faultyDisk) set(d ledger.Disk) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.now = d
	close(f.changed)
	f.changed = make(chan struct{})
	return nil
}

// inject applies the current fault. It runs before each disk operation.
func (f *faultyDisk) inject() error {
	for {
		f.mu.Lock()
		now := f.now
		changed := f.changed
		f.mu.Unlock()
		switch {
		case now.Fails:
			return syscall.EIO
		case now.Hangs:
			<-changed
			continue
		case now.Delay > 0:
			select {
			case <-changed:
			case <-time.After(now.Delay):
			}
		}
		return nil
	}
}
