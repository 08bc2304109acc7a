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

// buffer holds the newest records of one state of a journal, because a checkpoint removes them from
// the journal at once. They stay encoded, so a backup spends almost no time on them.
//
// It is safe for concurrent use. The replica appends under its own mutex, so nothing slow happens
// under mu.
type buffer struct {
	owner  journal.Owner
	seal   *wire.Seal
	origin summary // the checkpoint at which the buffer began
	limit  int     // in bytes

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
	checkpoint   summary // the journal's current one
	last, stable uint64
	pendingSince time.Time // when the oldest entry that is not uploaded was appended, or zero
}

type bufferedRecord struct {
	data        []byte
	first, last uint64 // its entries, or 0 if it has none
	appended    time.Time
}

func newBuffer(owner journal.Owner, origin summary, limit int) *buffer {
	return &buffer{owner: owner, seal: wire.NewSeal(owner.Secret), origin: origin, limit: limit,
		state: logState{checkpoint: origin, last: origin.at.entry}}
}

// append adds a record, and removes the oldest ones if necessary. It returns true whenever another
// quarter of the buffer has been filled.
func (b *buffer) append(data []byte) (isFilling bool) {
	r := bufferedRecord{data: data, appended: time.Now()}
	var stable uint64
	visitFields(data, func(number protowire.Number, value []byte) {
		switch number {
		case recordOrderField:
			first := varint(lastField(value, runFirstField))
			r.first = cmp.Or(r.first, first)
			r.last = first + varint(lastField(value, runCountField)) - 1
		case recordStableField:
			stable = varint(value)
		}
	})

	b.mu.Lock()
	defer b.mu.Unlock()
	b.records = append(b.records, r)
	b.size += r.size()
	if r.last != 0 {
		b.newestSize = r.size()
		b.state.last = max(b.state.last, r.last)
		b.state.pendingSince = cmp.Or(b.state.pendingSince, r.appended)
	}
	b.state.stable = max(b.state.stable, min(stable, b.state.last))

	for b.size-b.newestSize > b.limit {
		b.size -= b.records[0].size()
		b.dropped = max(b.dropped, b.records[0].last)
		b.records[0] = bufferedRecord{}
		b.records = b.records[1:]
	}

	b.unreported += r.size()
	if b.unreported < b.limit/4 {
		return false
	}
	b.unreported = 0
	return true
}

func (r bufferedRecord) size() int { return cap(r.data) + recordOverhead }

// commit records a new checkpoint. A replica commits only stable entries, and one that is stopping
// may write no record that shows this.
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

// restartLag counts the lag from now. A new primary does not know yet what has been uploaded.
func (b *buffer) restartLag() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.state.pendingSince = time.Now()
}

// setUploaded counts the lag from the entry after k.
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

// position returns the position of entry k, if a record or a checkpoint has it.
func (b *buffer) position(k uint64) (position, bool) {
	for _, c := range []summary{b.origin, b.logState().checkpoint} {
		if c.err == nil && c.at.entry == k {
			return c.at, true
		}
	}

	for _, r := range b.recordsFrom(k, 1) {
		if log, err := b.decode(nil, k-1, r); err == nil && len(log) > 0 {
			return log[0].position(), true
		}
	}
	return position{}, false
}

// continues reports whether p is an entry of this log, and the buffer has what follows it.
func (b *buffer) continues(p position) bool {
	if own, ok := b.position(p.entry); !ok || own != p {
		return false
	}
	return p.entry >= b.logState().last || b.recordsFrom(p.entry+1, 1) != nil
}

// next returns the stable entries that follow entry after, as many as fit in a segment. It returns
// errDiscontinuous if the buffer lacks the first of them.
//
// A checksum is logged after its entry. next omits the entries that still wait for theirs, unless
// they were appended by the time overdue.
func (b *buffer) next(after uint64, overdue time.Time) (log []logEntry, isFull bool, err error) {
	stable := b.logState().stable
	if stable <= after {
		return nil, false, nil
	}
	records := b.recordsFrom(after+1, 2*maxSegmentRecords)
	if records == nil {
		return nil, false, errDiscontinuous
	}

	complete := after // no entry up to this one waits for its checksum
	size := 0
	checksums := new(pb.Checksums)
	for i, r := range records {
		if !isFull && r.last != 0 {
			log, err = b.decode(log, after, r)
			if errors.Is(err, errDiscontinuous) { // the next call reports it
				complete = stable
				break
			}
			if err != nil {
				return nil, false, err
			}
			size += len(r.data)
			isFull = size >= maxSegmentBytes || len(log) >= maxSegmentEntries || i >= maxSegmentRecords
		}

		if err := proto.Unmarshal(lastField(r.data, recordChecksumsField), checksums); err != nil {
			return nil, false, err
		}
		addChecksums(log, after, checksums)
		if n := uint64(len(checksums.GetValues())); n > 0 {
			complete = max(complete, checksums.GetFirst()+n-1)
		}
		if !r.appended.After(overdue) {
			complete = max(complete, r.last)
		}
	}
	return log[:min(uint64(len(log)), stable-after, complete-after)], isFull, nil
}

func (b *buffer) decode(log []logEntry, after uint64, r bufferedRecord) ([]logEntry, error) {
	decoded := new(pb.JournalRecord)
	if err := proto.Unmarshal(r.data, decoded); err != nil {
		return log, err
	}
	return appendEntries(log, after, b.seal, decoded)
}
