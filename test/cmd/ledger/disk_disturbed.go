//go:build disturbed

package main

import (
	"sync"
	"syscall"
	"time"

	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// ailing is a disk that is slow, hangs or fails, as the test says.
type ailing struct {
	mu      sync.Mutex // guards what follows
	now     ledger.Disk
	changed chan struct{} // closed, and made anew, when that changes
}

func init() {
	a := &ailing{changed: make(chan struct{})}
	disturb, disk.Disturb = a.set, a.suffer
}

func (a *ailing) set(d ledger.Disk) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.now = d
	close(a.changed)
	a.changed = make(chan struct{})
	return nil
}

// suffer is what an operation does before it begins.
func (a *ailing) suffer() error {
	for {
		a.mu.Lock()
		now, changed := a.now, a.changed
		a.mu.Unlock()
		switch {
		case now.Fails:
			return syscall.EIO
		case now.Hangs:
			<-changed
			continue
		case now.Takes > 0:
			select {
			case <-changed:
			case <-time.After(now.Takes):
			}
		}
		return nil
	}
}
