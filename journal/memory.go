package journal

import (
	"bytes"
	"context"
	"errors"
	"sync"
)

// Memory keeps nothing: what is appended counts as durable at once, and there is never a past. The
// zero value is ready.
type Memory struct {
	mu      sync.Mutex
	last    uint64
	closed  bool
	changed chan struct{} // closed when one of these changes; nil: nobody waits
}

var errClosed = errors.New("journal: closed")

// Durability implements Journal.
func (*Memory) Durability() Durability { return InMemory }

// Past implements Journal.
func (*Memory) Load() (Contents, error) { return Contents{}, nil }

// Begin implements Journal.
func (m *Memory) Reset(_ Owner, _ uint64, checkpoint CheckpointWriter) error {
	if checkpoint != nil {
		return checkpoint.Commit(0)
	}
	return m.err()
}

// Continue implements Journal.
func (m *Memory) AddIncarnation(uint64) error { return m.err() }

// SetAside implements Journal. There is no state to copy.
func (m *Memory) SetAside(uint64) (string, error) { return "", m.err() }

// Append implements Journal.
func (m *Memory) Append(...[]byte) uint64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.last++
	m.notify()
	return m.last
}

// Sync implements Journal.
func (*Memory) RequestSync() {}

// Durable implements Journal.
func (m *Memory) WaitDurable(ctx context.Context, above uint64) (uint64, error) {
	for {
		m.mu.Lock()
		last, closed := m.last, m.closed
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

// Cut implements Journal.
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

// moves wakes who waits.
func (m *Memory) notify() {
	if m.changed != nil {
		close(m.changed)
		m.changed = nil
	}
}

// memoryCut has what was written until it is closed, and no longer.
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
