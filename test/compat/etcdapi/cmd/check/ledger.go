package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// A ledger compares the writes that were acknowledged with those that a watch has delivered. Each
// write has a unique name, and is sent once. A ledger is safe for concurrent use.
type ledger struct {
	mu     sync.Mutex
	acked  []string
	events map[string]int
}

func newLedger() *ledger {
	return &ledger{events: make(map[string]int)}
}

func (l *ledger) acknowledge(name string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.acked = append(l.acked, name)
}

func (l *ledger) observe(name string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.events[name]++
}

func (l *ledger) acknowledged() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.acked)
}

func (l *ledger) hasObserved(name string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.events[name] > 0
}

// lost returns the acknowledged writes that have no event.
func (l *ledger) lost() []string {
	return slices.DeleteFunc(l.acknowledged(), l.hasObserved)
}

// duplicated returns the writes that have several events, even if they were not acknowledged.
func (l *ledger) duplicated() []string {
	l.mu.Lock()
	defer l.mu.Unlock()

	var names []string
	for name, count := range l.events {
		if count > 1 {
			names = append(names, name)
		}
	}
	return names
}

// awaitProgress waits until another write is acknowledged.
func (l *ledger) awaitProgress(ctx context.Context) error {
	before := len(l.acknowledged())
	return process.Poll(ctx, waitTimeout, func() error {
		if len(l.acknowledged()) == before {
			return errors.New("no write succeeds")
		}
		return nil
	})
}

// lastWrite names the final write of a workload. Once a watch has delivered it, any event that is
// still missing is lost.
const lastWrite = "last"

func (l *ledger) awaitLastWrite(ctx context.Context) error {
	return process.Poll(ctx, waitTimeout, func() error {
		if !l.hasObserved(lastWrite) {
			return fmt.Errorf("a watch has stalled before %d acknowledged writes", len(l.lost()))
		}
		return nil
	})
}
