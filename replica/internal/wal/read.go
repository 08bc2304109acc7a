package wal

import (
	"cmp"
	"io"
	"iter"
	"slices"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Log describes the contents of a journal. It must be closed.
type Log struct {
	journal.Contents

	// Err is the first failure to read the checkpoint or a record. If it is not nil, the journal
	// cannot be restored, and only Contents, Base, Protocol and Quarantine are valid.
	Err error

	// Base is the verified checkpoint, and File holds it. Both are nil if the journal has no
	// readable checkpoint.
	Base *checkpoint.Checkpoint
	File journal.File

	Protocol   uint32              // the highest protocol version that the checkpoint or a record names
	Starts     []orderstate.Start  // of the epochs that ordered the entries
	Last       orderstate.OrderNum // the last entry
	Stable     orderstate.OrderNum // the entries up to this one are known to have been stable
	Synced     orderstate.OrderNum // the last of those that every in-sync journal had synced
	Quarantine *pb.Quarantine      // the newest one, or nil
}

// Read verifies the checkpoint of c and scans its records. It calls progress after each read.
func Read(c journal.Contents, progress func()) *Log {
	l := &Log{Contents: c}
	if c.IsEmpty() {
		return l
	}
	if c.Checkpoint != nil {
		l.Err = l.openCheckpoint(progress) // continue regardless: a quarantine must not be forgotten
	}

	for r, err := range decodeAll(c.Records, decodeWithoutMessages) {
		progress()
		if err != nil {
			l.Err = cmp.Or(l.Err, err)
			continue
		}

		l.Protocol = max(l.Protocol, r.GetProtocol())
		l.Quarantine = cmp.Or(r.GetQuarantine(), l.Quarantine)
		l.Stable = max(l.Stable, orderstate.OrderNum(r.GetStable()))
		l.Synced = max(l.Synced, orderstate.OrderNum(r.GetSynced()))

		// The run of an inherited entry can name a later epoch than the one that ordered it.
		for _, s := range wire.StartsFromProto(r.GetStarts()) {
			l.addStart(s)
		}
		for _, run := range r.GetOrder() {
			l.addStart(orderstate.Start{
				Epoch: orderstate.Epoch(run.GetEpoch()), First: orderstate.OrderNum(run.GetEpochFirst()),
			})
			l.Last = max(l.Last, lastOf(run))
		}
	}

	l.Stable = min(l.Stable, l.Last) // a record may hold only a part of the stable entries
	l.Synced = min(l.Synced, l.Stable)
	return l
}

func (l *Log) addStart(s orderstate.Start) {
	if !slices.Contains(l.Starts, s) {
		l.Starts = append(l.Starts, s)
	}
}

func (l *Log) openCheckpoint(progress func()) error {
	file, err := l.Checkpoint()
	if err != nil {
		return err
	}
	watched := &watchedFile{file, progress}
	if l.Base, err = checkpoint.Open(watched, file.Size()); err != nil {
		_ = file.Close()
		return err
	}
	watched.progress = func() {} // Base may outlive the caller's timer
	h := l.Base.Header
	l.File = file
	l.Protocol = h.GetProtocol()
	l.Starts = wire.StartsFromProto(h.GetStarts())
	l.Last = orderstate.OrderNum(h.GetExecuted())
	l.Stable = orderstate.OrderNum(h.GetStable())
	l.Synced = orderstate.OrderNum(h.GetSynced())
	return nil
}

// watchedFile calls progress for each read.
type watchedFile struct {
	io.ReaderAt
	progress func()
}

// ReadAt implements io.ReaderAt.
func (f *watchedFile) ReadAt(b []byte, at int64) (int, error) {
	f.progress()
	return f.ReaderAt.ReadAt(b, at)
}

// All iterates over the records. It reads them again, because a log may not fit in memory twice.
func (l *Log) All() iter.Seq2[Record, error] { return decodeAll(l.Records, Decode) }

// Close closes File, unless a new owner has set it to nil.
func (l *Log) Close() {
	if l.File != nil {
		_ = l.File.Close() // it was only read
	}
	l.Base = nil
	l.File = nil
}

// Tail iterates over the records of c that a peer needs to continue its log at entry from. A
// quarantine concerns only this replica, and is omitted.
func Tail(c journal.Contents, from orderstate.OrderNum) iter.Seq2[Record, error] {
	return func(yield func(Record, error) bool) {
		for r, err := range decodeAll(c.Records, Decode) {
			if err == nil {
				isEarlier := r.last() != 0 && r.last() < from
				if isEarlier || r.GetQuarantine() != nil {
					continue
				}
			}

			if !yield(r, err) {
				return
			}
		}
	}
}

func decodeAll(records iter.Seq2[[]byte, error], decode func([]byte) (Record, error)) iter.Seq2[Record, error] {
	return func(yield func(Record, error) bool) {
		if records == nil {
			return
		}
		for b, err := range records {
			if err != nil {
				yield(Record{}, err)
				return
			}
			if !yield(decode(b)) {
				return
			}
		}
	}
}
