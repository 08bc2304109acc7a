package archive

import (
	"cmp"
	"errors"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	// recordOverhead is the memory of a buffered record besides its data, in bytes.
	recordOverhead = 128

	// A segment ends with the record that reaches one of these limits.
	maxSegmentBytes   = 4 << 20
	maxSegmentEntries = 1 << 15
	maxSegmentRecords = 1 << 13
)

// buffer holds a copy of a journal's newest records in memory for the upload, because a checkpoint
// removes them from the journal at once. They stay encoded, so a backup spends almost no time on
// them. Journal.Reset replaces the whole buffer.
//
// It is safe for concurrent use. The replica appends under its own mutex, so nothing slow happens
// under mu.
type buffer struct {
	owner  journal.Owner
	seal   *wire.Seal // authenticates entries with the group's secret
	origin summary    // the checkpoint at which the buffer began
	limit  int        // in bytes

	mu         sync.Mutex // guards the fields below
	records    []bufferedRecord
	size       int    // of records
	newestSize int    // of the newest record with entries, which does not count against the limit
	unreported int    // bytes appended since append last returned true
	dropped    uint64 // the last entry of the records that were removed
	state      logState
}

// logState is the extent of a replica's log.
type logState struct {
	checkpoint   summary   // the journal's current one
	last, stable uint64    // the last entry, and the last stable one
	pendingSince time.Time // when the oldest entry that is not uploaded was appended, or zero
}

type bufferedRecord struct {
	data        []byte
	first, last uint64 // its entries, or 0 if it has none
	appended    time.Time
}

// newBuffer returns an empty buffer for the log that follows the checkpoint origin. limit is in
// bytes.
func newBuffer(owner journal.Owner, origin summary, limit int) *buffer {
	return &buffer{owner: owner, seal: wire.NewSeal(owner.Secret), origin: origin, limit: limit,
		state: logState{checkpoint: origin, last: origin.at.entry}}
}

// append adds an encoded pb.JournalRecord, and removes the oldest records if the buffer is full. It
// returns true whenever another quarter of the buffer has been filled, so that the caller can
// request an upload before anything is dropped.
func (b *buffer) append(data []byte) (isFilling bool) {
	first, last, stable := peekRecord(data)
	r := bufferedRecord{data: data, first: first, last: last, appended: time.Now()}

	b.mu.Lock()
	defer b.mu.Unlock()
	b.records = append(b.records, r)
	b.size += r.size()
	if r.hasEntries() {
		b.newestSize = r.size()
		b.state.last = max(b.state.last, r.last)
		b.state.pendingSince = cmp.Or(b.state.pendingSince, r.appended)
	}

	// Never move the stable point beyond the last entry. buffer.next would look for the later
	// entries, and report them as missing.
	b.state.stable = max(b.state.stable, min(stable, b.state.last))

	// The newest record with entries does not count against the limit. Otherwise a request that is
	// larger than the buffer would be dropped at once, and always cause a gap.
	for b.size-b.newestSize > b.limit {
		b.dropOldest()
	}

	b.unreported += r.size()
	if b.unreported < b.limit/4 {
		return false
	}
	b.unreported = 0
	return true
}

// peekRecord returns the first and the last entry of an encoded pb.JournalRecord, and its stable
// point. Each is 0 if the record has none. It does not decode the requests, because it runs in
// every Append.
func peekRecord(data []byte) (first, last, stable uint64) {
	visitFields(data, func(number protowire.Number, value []byte) {
		switch number {
		case recordOrderField: // one run of consecutive entries; a record can have several
			runFirst := varint(lastField(value, runFirstField))
			runCount := varint(lastField(value, runCountField))
			first = cmp.Or(first, runFirst)
			last = runFirst + runCount - 1
		case recordStableField:
			stable = varint(value)
		}
	})
	return first, last, stable
}

// dropOldest removes the oldest record, whether or not it was uploaded. The caller must hold mu.
func (b *buffer) dropOldest() {
	b.size -= b.records[0].size()
	b.dropped = max(b.dropped, b.records[0].last)

	b.records[0] = bufferedRecord{} // or the array would keep the record's data in memory
	b.records = b.records[1:]
}

func (r bufferedRecord) hasEntries() bool { return r.last != 0 }

// size returns the bytes of memory that r occupies.
func (r bufferedRecord) size() int { return cap(r.data) + recordOverhead }

// commit records the journal's new checkpoint c, and advances the stable point to c. That is safe,
// because a replica commits only checkpoints of stable entries. It is needed because the stable
// point otherwise arrives in a later record, which a stopping replica may never append.
func (b *buffer) commit(c summary) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.state.checkpoint = c
	b.state.stable = max(b.state.stable, min(c.at.entry, b.state.last))
}

func (b *buffer) logState() logState {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.state
}

// restartLag makes the status count the archive's lag from now. A new primary does not know which
// of its entries have been uploaded until it has listed the store and called setUploaded.
func (b *buffer) restartLag() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.state.pendingSince = time.Now()
}

// setUploaded records that the store has the entries up to k. The archive's lag then counts from
// the time at which entry k+1 was appended, or is zero if there is no such entry yet. If the buffer
// has dropped entry k+1, the lag keeps growing.
func (b *buffer) setUploaded(k uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if k >= b.state.last {
		b.state.pendingSince = time.Time{}
	} else if i := b.find(k + 1); i >= 0 {
		b.state.pendingSince = b.records[i].appended
	}
}

// find returns the index of the newest record that holds entry k, or -1. The caller must hold mu.
func (b *buffer) find(k uint64) int {
	if k <= b.dropped || k > b.state.last {
		return -1
	}
	for i := len(b.records) - 1; i >= 0; i-- {
		if b.records[i].first <= k && k <= b.records[i].last {
			return i
		}
	}
	return -1
}

// recordsFrom returns up to n records, the first of which holds entry k. It returns nil if no
// record does.
func (b *buffer) recordsFrom(k uint64, n int) []bufferedRecord {
	b.mu.Lock()
	defer b.mu.Unlock()
	i := b.find(k)
	if i < 0 {
		return nil
	}
	return slices.Clone(b.records[i:min(i+n, len(b.records))])
}

// position returns the position of entry k. It reports false if the buffer does not know that
// position. The buffer knows those of its records' entries, and of the last entry in two
// checkpoints: the journal's current one, and the one at which the buffer began.
func (b *buffer) position(k uint64) (position, bool) {
	for _, c := range []summary{b.origin, b.logState().checkpoint} {
		if c.err == nil && c.at.entry == k {
			return c.at, true
		}
	}

	// recordsFrom returns at most one record here. decode skips its entries up to k-1, so log[0] is
	// entry k.
	for _, r := range b.recordsFrom(k, 1) {
		if log, err := b.decode(nil, k-1, r); err == nil && len(log) > 0 {
			return log[0].position(), true
		}
	}
	return position{}, false
}

// continues reports whether this replica can extend a timeline that ends at p: p is an entry of the
// replica's log, and the buffer still has the entries after p, if there are any.
func (b *buffer) continues(p position) bool {
	own, ok := b.position(p.entry)
	if !ok || own != p { // after a rollback, the same order number is another entry
		return false
	}

	isLast := p.entry >= b.logState().last
	return isLast || b.recordsFrom(p.entry+1, 1) != nil
}

// next returns the stable entries from after+1 on, as many as fit in a segment. isFull reports that
// they have reached a segment's limit. next returns errDiscontinuous if the buffer lacks entry
// after+1.
//
// A replay verifies each entry with the checksum of its output, which is logged in a later record.
// So next holds back an entry whose checksum has not arrived, and all entries after it. An entry
// that was appended at or before checksumCutoff has waited long enough, and is returned without
// one.
func (b *buffer) next(after uint64, checksumCutoff time.Time) (log []logEntry, isFull bool, err error) {
	stable := b.logState().stable
	if stable <= after {
		return nil, false, nil
	}

	// Take more records than a segment holds, because the checksums of its last entries are in the
	// records that follow.
	records := b.recordsFrom(after+1, 2*maxSegmentRecords)
	if records == nil {
		return nil, false, errDiscontinuous
	}

	ready := after // no entry up to this one waits for its checksum
	size := 0
	checksums := new(pb.Checksums)
	for i, r := range records {
		// Collect entries until the segment is full.
		if !isFull && r.hasEntries() {
			log, err = b.decode(log, after, r)
			if errors.Is(err, errDiscontinuous) {
				// An entry is missing before r. Return the earlier entries now, without waiting for
				// their checksums. The next call starts at the missing entry, and reports the
				// error.
				ready = stable
				break
			}
			if err != nil {
				return nil, false, err
			}
			size += len(r.data)
			isFull = size >= maxSegmentBytes || len(log) >= maxSegmentEntries || i >= maxSegmentRecords
		}

		// Collect checksums from every record.
		if err := proto.Unmarshal(lastField(r.data, recordChecksumsField), checksums); err != nil {
			return nil, false, err
		}
		addChecksums(log, after, checksums)
		if n := uint64(len(checksums.GetValues())); n > 0 {
			ready = max(ready, checksums.GetFirst()+n-1)
		}

		// Stop waiting for the checksums of an old record, or a slow call would hold up the
		// archive.
		if isOverdue := !r.appended.After(checksumCutoff); isOverdue {
			ready = max(ready, r.last)
		}
	}

	// Return the collected entries that are ready and stable. A failover can replace an unstable
	// entry, so the archive must not have one.
	last := min(after+uint64(len(log)), stable, ready)
	return log[:last-after], isFull, nil
}

// decode authenticates the entries of r, and appends the new ones to log, which holds consecutive
// entries from after+1 on. It returns errDiscontinuous if an entry is missing between log and r.
func (b *buffer) decode(log []logEntry, after uint64, r bufferedRecord) ([]logEntry, error) {
	decoded := new(pb.JournalRecord)
	if err := proto.Unmarshal(r.data, decoded); err != nil {
		return log, err
	}
	return appendEntries(log, after, b.seal, decoded)
}
