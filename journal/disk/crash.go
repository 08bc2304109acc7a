package disk

import (
	"encoding/binary"
	"hash/crc32"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/understudy-rpc/understudy/journal"
)

// The crash record's file holds a CRC of the rest, one byte of length, and the padded record. It is
// overwritten in place and never synced.
const (
	crashName    = "EXECUTING"
	crashCRCSize = 4
	crashHeader  = crashCRCSize + 1
	crashSize    = crashHeader + journal.MaxCrashRecord
)

// crashFile is the file that stores the crash record. The first SetCrashRecord opens it.
type crashFile struct {
	mu     sync.Mutex // guards the fields below
	file   vfs.File
	closed bool
}

// SetCrashRecord implements journal.CrashRecorder. It overwrites the file EXECUTING with record,
// which names the entry that the replica is executing. It ignores errors, because a lost record
// only delays the detection of a crash loop.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) SetCrashRecord(record []byte) {
	c := &j.crash
	c.mu.Lock()
	defer c.mu.Unlock()

	// Do not write to a directory that may belong to someone else. After Close, another process may
	// have locked it. After a failure, it may have been replaced.
	if c.closed || j.failure.get() != nil {
		return
	}

	if c.file == nil {
		file, err := j.dir.fs.OpenReadWrite(j.dir.join(crashName), vfs.WriteCategoryUnspecified)
		if err != nil {
			return
		}
		c.file = file
	}

	// The file holds a CRC of the rest, one byte of length, and the padded record.
	var b [crashSize]byte
	length := copy(b[crashHeader:], record) // truncates a record above journal.MaxCrashRecord
	b[crashCRCSize] = byte(length)
	binary.BigEndian.PutUint32(b[:], crc32.Checksum(b[crashCRCSize:], castagnoli))
	_, _ = c.file.WriteAt(b[:], 0)
}

// CrashRecord implements journal.CrashRecorder. It returns the record from the last SetCrashRecord,
// which may be that of an earlier process, or nil if the file is missing or invalid.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) CrashRecord() []byte {
	j.crash.mu.Lock()
	defer j.crash.mu.Unlock()

	b, err := j.dir.read(crashName)
	if err != nil || len(b) != crashSize {
		return nil
	}

	// The file is never synced, so a power loss can leave it torn.
	length := b[crashCRCSize]
	isIntact := binary.BigEndian.Uint32(b) == crc32.Checksum(b[crashCRCSize:], castagnoli)
	if !isIntact || length > journal.MaxCrashRecord {
		return nil
	}
	return b[crashHeader:][:length]
}

// close closes the file, and makes later calls of SetCrashRecord do nothing.
func (c *crashFile) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	if c.file != nil {
		_ = c.file.Close()
	}
}
