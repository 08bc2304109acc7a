package checkpoint

import (
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"

	"github.com/understudy-rpc/understudy/internal/budget"
)

// Spool keeps a cut while it comes: a small one in memory, a larger one in a file that nobody else
// sees, and that is gone with the process. It isn't safe for concurrent use.
type Spool struct {
	dir           string
	maxMemory     int // in memory, in bytes
	account       *budget.Account
	memory        [][]byte // parts of memoryPart bytes, all but the last of them full
	file          *os.File // nil: all is in memory
	removeOnClose bool     // the system can't remove a file that is open: Close does
	size          int64
	sum           uint32
}

// NewSpool returns an empty spool, which keeps so many bytes in memory at most, and counts these in
// an account; nil: nowhere. Its file, if it needs one, is in folder; the default is os.TempDir's.
// Close must follow.
func NewSpool(dir string, memoryLimit int, account *budget.Account) *Spool {
	return &Spool{dir: dir, maxMemory: memoryLimit, account: account}
}

// Write implements io.Writer. After an error the spool is of no use.
func (s *Spool) Write(b []byte) (n int, err error) {
	if s.file == nil && int(s.size)+len(b) > s.maxMemory {
		if err := s.spill(); err != nil {
			return 0, fmt.Errorf("cut: more than %d bytes need a file: %w", s.maxMemory, err)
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

// memoryPart is small beside what a replica holds, and most states fit into one.
const blockSize = 256 << 10

// keep keeps bytes in memory, and copies nothing that it has.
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

// inMemory reads what is there.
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

// spill moves what is in memory to a file.
func (s *Spool) spill() error {
	f, err := os.CreateTemp(s.dir, "understudy-*.cut")
	if err != nil {
		return err
	}
	s.file, s.removeOnClose = f, os.Remove(f.Name()) != nil
	for _, part := range s.memory {
		if _, err := f.Write(part); err != nil {
			return err
		}
	}
	s.freeMemory()
	return nil
}

// Cut returns the cut, if it is whole. It can be used until Close; nothing may be written any more.
func (s *Spool) Checkpoint() (*Checkpoint, error) {
	if s.file != nil {
		return open(s.file, s.size, s.sum)
	}
	return open(blocks(s.memory), s.size, s.sum)
}

func (s *Spool) freeMemory() {
	for _, part := range s.memory {
		s.account.Add(-len(part))
	}
	s.memory = nil
}

// Close gives up what is kept.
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
