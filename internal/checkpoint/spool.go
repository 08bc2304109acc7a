package checkpoint

import (
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"

	"github.com/understudy-rpc/understudy/internal/budget"
)

// Spool buffers an incoming checkpoint: a small one in memory, a large one in an unlinked temporary
// file. It is not safe for concurrent use.
type Spool struct {
	dir           string
	maxMemory     int // bytes
	account       *budget.Account
	memory        [][]byte // all blocks but the last have blockSize bytes
	file          *os.File // nil while the data is in memory
	removeOnClose bool     // the OS cannot unlink an open file
	size          int64
	sum           uint32
}

// NewSpool returns an empty spool that holds up to memoryLimit bytes in memory and charges them to
// account, which may be nil. Beyond that it uses a file in dir, or in os.TempDir if dir is empty.
// The caller must close the spool.
func NewSpool(dir string, memoryLimit int, account *budget.Account) *Spool {
	return &Spool{dir: dir, maxMemory: memoryLimit, account: account}
}

// Write implements io.Writer. The spool is unusable after an error.
func (s *Spool) Write(b []byte) (n int, err error) {
	if s.file == nil && int(s.size)+len(b) > s.maxMemory {
		if err := s.spill(); err != nil {
			return 0, fmt.Errorf("checkpoint: create spool file for more than %d bytes: %w", s.maxMemory, err)
		}
	}
	if s.file == nil {
		n = s.buffer(b)
	} else {
		n, err = s.file.Write(b)
	}
	s.size += int64(n)
	s.sum = crc32.Update(s.sum, castagnoli, b[:n])
	return n, err
}

// blockSize is small relative to a replica's memory, yet large enough for most checkpoints.
const blockSize = 256 << 10

// buffer appends b in memory. Using blocks avoids copying all earlier data as the spool grows.
func (s *Spool) buffer(b []byte) int {
	s.account.Add(len(b))
	for rest := b; len(rest) > 0; {
		last := len(s.memory) - 1
		if last < 0 || len(s.memory[last]) == blockSize {
			s.memory = append(s.memory, nil)
			last++
		}
		n := min(len(rest), blockSize-len(s.memory[last]))
		s.memory[last] = append(s.memory[last], rest[:n]...)
		rest = rest[n:]
	}
	return len(b)
}

// blocks reads the in-memory contents of a Spool.
type blocks [][]byte

// ReadAt implements io.ReaderAt.
func (m blocks) ReadAt(b []byte, off int64) (n int, err error) {
	for ; n < len(b); off += int64(blockSize) - off%blockSize {
		part := off / blockSize
		if part >= int64(len(m)) || off%blockSize >= int64(len(m[part])) {
			return n, io.EOF
		}
		n += copy(b[n:], m[part][off%blockSize:])
	}
	return n, nil
}

// spill moves the buffered data to a file.
func (s *Spool) spill() error {
	f, err := os.CreateTemp(s.dir, "understudy-*.checkpoint")
	if err != nil {
		return err
	}
	s.file = f
	s.removeOnClose = os.Remove(f.Name()) != nil
	for _, part := range s.memory {
		if _, err := f.Write(part); err != nil {
			return err
		}
	}
	s.freeMemory()
	return nil
}

// Checkpoint verifies and returns the contents, which are valid until Close. No Write may follow.
func (s *Spool) Checkpoint() (*Checkpoint, error) {
	return open(s.contents(), s.size, s.sum)
}

// Reader returns the unverified contents, which are valid until Close.
func (s *Spool) Reader() *io.SectionReader { return io.NewSectionReader(s.contents(), 0, s.size) }

func (s *Spool) contents() io.ReaderAt {
	if s.file != nil {
		return s.file
	}
	return blocks(s.memory)
}

func (s *Spool) freeMemory() {
	for _, part := range s.memory {
		s.account.Add(-len(part))
	}
	s.memory = nil
}

// Close frees the spool's memory and file.
func (s *Spool) Close() error {
	s.freeMemory()
	if s.file == nil {
		return nil
	}
	err := s.file.Close()
	if s.removeOnClose {
		err = errors.Join(err, os.Remove(s.file.Name()))
	}
	return err
}
