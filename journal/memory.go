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
	mu     sync.Mutex
	last   uint64
	closed bool
	moved  chan struct{} // closed when one of these changes; nil: nobody waits
}

var errClosed = errors.New("journal: closed")

// Durability implements Journal.
func (*Memory) Durability() Durability { return InMemory }

// Past implements Journal.
func (*Memory) Past() (Past, error) { return Past{}, nil }

// Begin implements Journal.
func (m *Memory) Begin(_ Owner, _ uint64, cut Cut) error {
	if cut != nil {
		return cut.Keep(0)
	}
	return m.err()
}

// Continue implements Journal.
func (m *Memory) Continue(uint64) error { return m.err() }

// SetAside implements Journal. There is no state to copy.
func (m *Memory) SetAside(uint64) (string, error) { return "", m.err() }

// Append implements Journal.
func (m *Memory) Append(...[]byte) uint64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.last++
	m.moves()
	return m.last
}

// Sync implements Journal.
func (*Memory) Sync() {}

// Durable implements Journal.
func (m *Memory) Durable(ctx context.Context, above uint64) (uint64, error) {
	for {
		m.mu.Lock()
		last, closed := m.last, m.closed
		if m.moved == nil {
			m.moved = make(chan struct{})
		}
		moved := m.moved
		m.mu.Unlock()
		switch {
		case closed:
			return 0, errClosed
		case last > above:
			return last, nil
		}
		select {
		case <-moved:
		case <-ctx.Done():
			return 0, context.Cause(ctx)
		}
	}
}

// Cut implements Journal.
func (m *Memory) Cut() (Cut, error) { return &memoryCut{of: m}, m.err() }

// Close implements Journal.
func (m *Memory) Close() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.closed = true
	m.moves()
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
func (m *Memory) moves() {
	if m.moved != nil {
		close(m.moved)
		m.moved = nil
	}
}

// memoryCut has what was written until it is closed, and no longer.
type memoryCut struct {
	written bytes.Buffer
	of      *Memory
}

// Write implements io.Writer.
func (c *memoryCut) Write(b []byte) (int, error) { return c.written.Write(b) }

func (c *memoryCut) Read() (File, error) {
	return memoryFile{bytes.NewReader(c.written.Bytes())}, c.of.err()
}

func (c *memoryCut) Keep(uint64) error { return c.of.err() }

func (c *memoryCut) Close() error {
	c.written = bytes.Buffer{}
	return nil
}

type memoryFile struct{ *bytes.Reader }

func (memoryFile) Close() error { return nil }
