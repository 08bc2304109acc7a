package checkpoint

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"

	"github.com/understudy-rpc/understudy/internal/budget"
)

const (
	segmentSize      = 64 << 20 // a queue frees disk space in units of this size
	recordHeaderSize = 8        // length and checksum
)

// Queue is a FIFO queue of records that overflows into temporary files. It holds the log entries
// that follow a checkpoint. It is not safe for concurrent use, and is unusable after an error.
type Queue struct {
	dir       string
	maxMemory int
	account   *budget.Account
	segments  []*Spool // each has unread records; only the first can be in memory
	offset    int64    // of the next record in the first segment
	size      int64
}

// NewQueue returns an empty queue, which the caller must close. See NewSpool for the arguments.
func NewQueue(dir string, memoryLimit int, account *budget.Account) *Queue {
	return &Queue{dir: cmp.Or(dir, os.TempDir()), maxMemory: memoryLimit, account: account}
}

// Size returns the number of unread bytes, including framing. It is 0 only if the queue is empty.
func (q *Queue) Size() int64 { return q.size }

// Push appends a record.
func (q *Queue) Push(record []byte) error {
	if n := len(q.segments); n == 0 {
		q.segments = append(q.segments, NewSpool(q.dir, q.maxMemory, q.account))
	} else if q.segments[n-1].size >= segmentSize {
		q.segments = append(q.segments, NewSpool(q.dir, 0, nil))
	}
	header := binary.LittleEndian.AppendUint32(nil, uint32(len(record)))
	header = binary.LittleEndian.AppendUint32(header, crc32.Checksum(record, castagnoli))
	for _, part := range [][]byte{header, record} {
		if _, err := q.segments[len(q.segments)-1].Write(part); err != nil {
			return fmt.Errorf("checkpoint: cannot grow the spool in %s beyond %d bytes: %w", q.dir, q.size, err)
		}
		q.size += int64(len(part))
	}
	return nil
}

// Pop removes and returns the oldest record. The queue must not be empty.
func (q *Queue) Pop() ([]byte, error) {
	s := q.segments[0]
	record, err := readQueued(io.NewSectionReader(s.contents(), q.offset, s.size-q.offset))
	if err != nil {
		return nil, fmt.Errorf("checkpoint: cannot read the spool in %s: %w", q.dir, err)
	}
	n := int64(recordHeaderSize + len(record))
	q.offset += n
	q.size -= n
	if q.offset == s.size {
		q.segments = q.segments[1:]
		q.offset = 0
		err = s.Close()
	}
	return record, err
}

var errCorruptRecord = errors.New("corrupt record")

func readQueued(r *io.SectionReader) ([]byte, error) {
	var header [recordHeaderSize]byte
	if _, err := io.ReadFull(r, header[:]); err != nil {
		return nil, err
	}
	record := make([]byte, min(int64(binary.LittleEndian.Uint32(header[:])), r.Size()))
	if _, err := io.ReadFull(r, record); err != nil {
		return nil, err
	}
	if crc32.Checksum(record, castagnoli) != binary.LittleEndian.Uint32(header[4:]) {
		return nil, errCorruptRecord
	}
	return record, nil
}

// Close discards the unread records.
func (q *Queue) Close() (err error) {
	for _, s := range q.segments {
		err = errors.Join(err, s.Close())
	}
	q.segments = nil
	q.offset = 0
	q.size = 0
	return err
}
