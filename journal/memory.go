package journal

import (
	"bytes"
	"context"
	"errors"
	"sync"
)

// Memory is a Journal that stores nothing: records count as durable immediately, and Load always
// returns empty Contents. The zero value is ready to use.
//
// Pass new(Memory) to replica.WithJournal to accept that the state is lost when all replicas stop.
type Memory struct {
	mu      sync.Mutex
	last    uint64
	closed  bool
	changed chan struct{} // closed when last or closed changes; nil without waiters
}

var errClosed = errors.New("journal: closed")

// Durability implements Journal.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (*Memory) Durability() Durability { return InMemory }

// Load implements Journal.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (*Memory) Load() (Contents, error) { return Contents{}, nil }

// Reset implements Journal.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (m *Memory) Reset(_ Owner, _ uint64, checkpoint CheckpointWriter) error {
	if checkpoint != nil {
		return checkpoint.Commit(0)
	}
	return m.err()
}

// AddIncarnation implements Journal.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (m *Memory) AddIncarnation(uint64) error { return m.err() }

// SetAside implements Journal. There is no state to copy.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (m *Memory) SetAside(uint64) (string, error) { return "", m.err() }

// Append implements Journal.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (m *Memory) Append(...[]byte) uint64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.last++
	m.notify()
	return m.last
}

// RequestSync implements Journal.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (*Memory) RequestSync() {}

// Synced implements Journal. No record survives a power failure.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (*Memory) Synced() uint64 { return 0 }

// WaitDurable implements Journal.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (m *Memory) WaitDurable(ctx context.Context, above uint64) (uint64, error) {
	for {
		m.mu.Lock()
		last := m.last
		closed := m.closed
		if m.changed == nil {
			m.changed = make(chan struct{})
		}
		changed := m.changed
		m.mu.Unlock()
		switch {
		case closed:
			return 0, errClosed
		case last > above:
			return last, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return 0, context.Cause(ctx)
		}
	}
}

// NewCheckpoint implements Journal.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (m *Memory) NewCheckpoint() (CheckpointWriter, error) {
	return &memoryCheckpoint{journal: m}, m.err()
}

// Close implements Journal.
func (m *Memory) Close() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.closed = true
	m.notify()
	return nil
}

func (m *Memory) err() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return errClosed
	}
	return nil
}

// notify wakes the callers of WaitDurable.
func (m *Memory) notify() {
	if m.changed != nil {
		close(m.changed)
		m.changed = nil
	}
}

// memoryCheckpoint buffers a checkpoint until it is closed.
type memoryCheckpoint struct {
	written bytes.Buffer
	journal *Memory
}

// Write implements io.Writer.
func (c *memoryCheckpoint) Write(b []byte) (int, error) { return c.written.Write(b) }

func (c *memoryCheckpoint) Read() (File, error) {
	return memoryFile{bytes.NewReader(c.written.Bytes())}, c.journal.err()
}

func (c *memoryCheckpoint) Commit(uint64) error { return c.journal.err() }

func (c *memoryCheckpoint) Close() error {
	c.written = bytes.Buffer{}
	return nil
}

type memoryFile struct{ *bytes.Reader }

func (memoryFile) Close() error { return nil }
