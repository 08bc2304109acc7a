package disk

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"sync"

	"github.com/cockroachdb/pebble/v2"

	"github.com/understudy-rpc/understudy/internal/procmem"
	"github.com/understudy-rpc/understudy/journal"
)

// store is the Pebble database. It has a single writer and these keys:
//
//	s          the state, as JSON
//	r<number>  a pack of consecutive records starting at number (8 bytes, big-endian)
type store struct {
	db      *pebble.DB
	failure *failure
	wal     *walFS
	closing sync.Mutex // prevents closing db during a copy
}

var stateKey = []byte("s")

func recordKey(n uint64) []byte { return binary.BigEndian.AppendUint64([]byte("r"), n) }

// parseRecordKey is the inverse of recordKey.
func parseRecordKey(key []byte) (uint64, error) {
	if len(key) != 9 || key[0] != 'r' {
		return 0, fmt.Errorf("invalid log key %q", key)
	}
	return binary.BigEndian.Uint64(key[1:]), nil
}

// memTableSize is the size of a memtable and of a write-ahead file. Pebble keeps up to five
// memtables. With cgo they are outside the Go heap, so they and the blocks being read must fit in
// the tenth of a container that GOMEMLIMIT usually leaves.
var memTableSize = sync.OnceValue(func() int { return min(max(procmem.Limit()/128, 1<<20), 16<<20) })

func (d directory) options(f *failure, durability journal.Durability) *pebble.Options {
	opts := &pebble.Options{
		FS: d.fs, Logger: f, MaxOpenFiles: 100, CacheSize: 1 << 20,
		MemTableSize: uint64(memTableSize()), MemTableStopWritesThreshold: 4,
		// This Pebble format records sync offsets, which distinguish a torn write from corruption.
		FormatMajorVersion: pebble.FormatWALSyncChunks,
		EventListener: &pebble.EventListener{
			BackgroundError: func(err error) { f.park(fmt.Errorf("disk: write log: %w", err)) },
			DataCorruption:  func(pebble.DataCorruptionInfo) {}, // ignored: the failing read also reports it
		},
	}
	if durability == Async { // Async defers syncs, so Pebble's sync offsets would be wrong; rely on durableIndex
		opts.FormatMajorVersion = pebble.FormatWALSyncChunks - 1
	}
	opts.ApplyCompressionSettings(func() pebble.DBCompressionSettings { return pebble.DBCompressionNone })
	return opts
}

// openStore opens or creates the database.
func openStore(d directory, durability journal.Durability, f *failure) (*store, error) {
	wal := newWALFS(d.fs, f, durability == Async)
	opts := d.options(f, durability)
	opts.FS = wal
	s, err := openPebble(d, opts, f)
	if err == nil {
		s.wal = wal
	}
	return s, err
}

// readStore opens the database read-only.
func readStore(d directory) (*store, error) {
	f := newFailure()
	opts := d.options(f, Async)
	opts.ReadOnly = true
	return openPebble(d, opts, f)
}

// openPebble calls pebble.Open in a new goroutine, because an I/O error can block the call forever.
func openPebble(d directory, opts *pebble.Options, f *failure) (*store, error) {
	type result struct {
		db  *pebble.DB
		err error
	}
	done := make(chan result, 1)
	go func() {
		var r result
		defer func() {
			if p := recover(); p != nil {
				r.err = fmt.Errorf("read log: %v", p)
			}
			done <- r
		}()
		r.db, r.err = pebble.Open(d.join(logName), opts)
	}()
	select {
	case r := <-done:
		if r.err != nil {
			return nil, r.err
		}
		return &store{db: r.db, failure: f}, nil
	case <-f.done:
		return nil, f.err
	}
}

// check reads all records, and returns the state and the number of the last entry.
func (s *store) check() (state, uint64, error) {
	v, closer, err := s.db.Get(stateKey)
	if errors.Is(err, pebble.ErrNotFound) { // no Reset became durable
		return state{}, 0, nil
	}
	if err != nil {
		return state{}, 0, err
	}
	current, err := decodeState(v)
	if err = errors.Join(err, closer.Close()); err != nil {
		return state{}, 0, err
	}
	last := current.CompactedTo
	for r, err := range s.records(current.CompactedTo) {
		if err != nil {
			return state{}, 0, err
		}
		last = r.number
	}
	return current, last, nil
}

// write applies a batch and reports whether it succeeded. The batch is then synced or, at Async,
// written to the operating system.
func (s *store) write(b *pebble.Batch) (ok bool) {
	defer func() {
		if p := recover(); p != nil { // Pebble panics if an earlier write failed
			s.failure.set(fmt.Errorf("disk: write log: %v", p))
		}
	}()
	if err := errors.Join(s.db.Apply(b, pebble.Sync), b.Close()); err != nil {
		s.failure.set(fmt.Errorf("disk: write log: %w", err))
		return false
	}
	return s.failure.get() == nil
}

// appendRecord appends a length-prefixed record to pack, a group of records stored under one key. A
// metadata change is stored as an empty record, so that the record numbers have no gaps.
func appendRecord(pack []byte, parts ...[]byte) []byte {
	size := 0
	for _, part := range parts {
		size += len(part)
	}
	pack = binary.AppendUvarint(pack, uint64(size))
	for _, part := range parts {
		pack = append(pack, part...)
	}
	return pack
}

// splitRecord decodes the first length-prefixed record in pack, and also returns the rest of pack.
func splitRecord(pack []byte) (record, rest []byte, err error) {
	n, k := binary.Uvarint(pack)
	if k <= 0 || n > uint64(len(pack)-k) {
		return nil, nil, errors.New("the log has a malformed record")
	}
	return pack[k : k+int(n) : k+int(n)], pack[k+int(n):], nil
}

// record is a stored record. data is empty if the number belongs to a metadata change.
type record struct {
	number uint64
	data   []byte
}

// records iterates over the records numbered higher than above. A missing number is an error. The
// data of a record is valid only until the next one is read.
func (s *store) records(above uint64) iter.Seq2[record, error] {
	return func(yield func(record, error) bool) {
		err := s.scan(above, func(r record) bool { return yield(r, nil) })
		if err != nil {
			yield(record{}, err)
		}
	}
}

func (s *store) scan(above uint64, yield func(record) bool) error {
	it, err := s.db.NewIter(&pebble.IterOptions{LowerBound: recordKey(0), UpperBound: []byte("s")})
	if err != nil {
		return err
	}
	defer it.Close()
	next := above + 1
	ok := it.SeekLT(recordKey(next + 1)) // the pack that contains next may start before it
	if !ok {
		ok = it.First()
	}
	for ; ok; ok = it.Next() {
		n, err := parseRecordKey(it.Key())
		if err != nil {
			return err
		}
		pack, err := it.ValueAndErr()
		if err != nil {
			return err
		}
		for ; len(pack) > 0; n++ {
			var data []byte
			if data, pack, err = splitRecord(pack); err != nil {
				return err
			}
			switch {
			case n < next:
				continue
			case n > next:
				return fmt.Errorf("the log is missing records %d to %d", next, n-1)
			}
			next++
			if !yield(record{n, data}) {
				return nil
			}
		}
	}
	return it.Error()
}

// compact deletes the records up to upTo, except those stored under the same key as a later record.
func (s *store) compact(b *pebble.Batch, upTo uint64) error {
	it, err := s.db.NewIter(&pebble.IterOptions{LowerBound: recordKey(0), UpperBound: []byte("s")})
	if err != nil {
		return err
	}
	defer it.Close()
	if !it.SeekLT(recordKey(upTo + 2)) {
		return it.Error()
	}
	return b.DeleteRange(recordKey(0), append([]byte(nil), it.Key()...), nil)
}

// payloads is like records, but yields a copy of the data and skips empty placeholder records.
func (s *store) payloads(above uint64) iter.Seq2[[]byte, error] {
	return func(yield func([]byte, error) bool) {
		for r, err := range s.records(above) {
			if err != nil {
				yield(nil, fmt.Errorf("disk: %w", err))
				return
			}
			if len(r.data) > 0 && !yield(bytes.Clone(r.data), nil) {
				return
			}
		}
	}
}
