package disk

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// mark is the file that says up to which number the log was durable, a little later than it was.
// Without it a log that has lost its end to rot reads like one whose end was never written: Pebble
// finds such damage only if there is a later block of 32 KiB, and drops the last changes of its
// manifest without a word. The mark has two places, and writes them in turn, so that a torn write
// leaves the other.
type mark struct {
	file  vfs.File
	upTo  uint64
	place int64
}

const (
	markName  = "MARK"
	markPlace = 4096 // bytes between the two places
)

// openMark opens the mark, or makes it.
func openMark(d folder) (*mark, error) {
	there, err := d.has(markName)
	if err != nil {
		return nil, err
	}
	f, err := d.fs.OpenReadWrite(d.at(markName), vfs.WriteCategoryUnspecified)
	if err != nil {
		return nil, err
	}
	m := &mark{file: f}
	for place := int64(0); place < 2; place++ {
		var b [markSize]byte
		n, err := f.ReadAt(b[:], place*markPlace)
		if err != nil && !errors.Is(err, io.EOF) {
			return nil, errors.Join(err, f.Close())
		}
		if upTo, ok := decodeMark(b[:n]); ok && upTo >= m.upTo {
			m.upTo, m.place = upTo, 1-place
		}
	}
	if !there {
		if err := d.sync(); err != nil {
			return nil, errors.Join(err, f.Close())
		}
	}
	return m, nil
}

// set marks that the log is durable up to a number.
func (m *mark) set(upTo uint64) error {
	if upTo == m.upTo {
		return nil
	}
	if _, err := m.file.WriteAt(encodeMark(upTo), m.place*markPlace); err != nil {
		return err
	}
	if err := m.file.SyncData(); err != nil {
		return err
	}
	m.upTo, m.place = upTo, 1-m.place
	return nil
}

func (m *mark) close() error { return m.file.Close() }

// markSize is 8 bytes of the number, and 4 of their CRC.
const markSize = 12

func encodeMark(upTo uint64) []byte {
	b := binary.BigEndian.AppendUint64(nil, upTo)
	return binary.BigEndian.AppendUint32(b, crc32.Checksum(b, castagnoli))
}

func decodeMark(b []byte) (upTo uint64, ok bool) {
	if len(b) != markSize || crc32.Checksum(b[:8], castagnoli) != binary.BigEndian.Uint32(b[8:]) {
		return 0, false
	}
	return binary.BigEndian.Uint64(b), true
}
