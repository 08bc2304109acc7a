package disk

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// durableIndex is a file that records, with a short delay, how far the log is durable. Without it,
// a corrupt tail would look like a tail that was never written: Pebble detects such corruption only
// if a later 32 KiB block exists, and silently drops the last edits of its manifest. Writes
// alternate between two slots, so that a torn write leaves one intact.
type durableIndex struct {
	file vfs.File
	upTo uint64
	slot int64
}

const (
	durableName = "DURABLE"
	slotStride  = 4096 // bytes between the two slots
)

// openDurableIndex opens or creates the index.
func openDurableIndex(d directory) (*durableIndex, error) {
	exists, err := d.has(durableName)
	if err != nil {
		return nil, err
	}
	f, err := d.fs.OpenReadWrite(d.join(durableName), vfs.WriteCategoryUnspecified)
	if err != nil {
		return nil, err
	}
	m := &durableIndex{file: f}
	for slot := int64(0); slot < 2; slot++ {
		var b [slotSize]byte
		n, err := f.ReadAt(b[:], slot*slotStride)
		if err != nil && !errors.Is(err, io.EOF) {
			return nil, errors.Join(err, f.Close())
		}
		if upTo, ok := decodeSlot(b[:n]); ok && upTo >= m.upTo {
			m.upTo = upTo
			m.slot = 1 - slot
		}
	}
	if !exists {
		if err := d.sync(); err != nil {
			return nil, errors.Join(err, f.Close())
		}
	}
	return m, nil
}

// set records that the log is durable up to a record number.
func (x *durableIndex) set(upTo uint64) error {
	if upTo == x.upTo {
		return nil
	}
	if _, err := x.file.WriteAt(encodeSlot(upTo), x.slot*slotStride); err != nil {
		return err
	}
	if err := x.file.SyncData(); err != nil {
		return err
	}
	x.upTo = upTo
	x.slot = 1 - x.slot
	return nil
}

func (x *durableIndex) close() error { return x.file.Close() }

// slotSize is the size of an 8-byte record number and its 4-byte CRC.
const slotSize = 12

func encodeSlot(upTo uint64) []byte {
	b := binary.BigEndian.AppendUint64(nil, upTo)
	return binary.BigEndian.AppendUint32(b, crc32.Checksum(b, castagnoli))
}

func decodeSlot(b []byte) (upTo uint64, ok bool) {
	if len(b) != slotSize || crc32.Checksum(b[:8], castagnoli) != binary.BigEndian.Uint32(b[8:]) {
		return 0, false
	}
	return binary.BigEndian.Uint64(b), true
}
