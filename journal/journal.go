// Package journal is where a replica keeps what it holds, so that it has it again when its process,
// or its machine, comes back.
//
// A [Journal] has one state at a time: a cut, which is the replica's state after a turn, and the
// records after it, which are numbered. It says up to which number they are durable, and whoever
// promises something waits for that. What the bytes mean is the replica's.
//
// [Memory] keeps nothing, and is what a replica has without a journal. The module
// github.com/understudy-rpc/understudy/journal/disk keeps it in a directory.
package journal

import (
	"context"
	"fmt"
	"io"
	"iter"
)

// Durability says what a replica has when it comes back. All replicas of a group must promise the
// same, since an acknowledgement means what the weakest of them means by it.
type Durability int

const (
	// InMemory is nothing: the state is gone with the process.
	InMemory Durability = iota
	// Async is all that the replica has acknowledged, if only the process has died, and all but the
	// last 50 ms before a power cut.
	Async
	// Sync is all that the replica has acknowledged.
	Sync
)

func (d Durability) String() string {
	names := [...]string{"memory", "async", "sync"}
	if d >= 0 && int(d) < len(names) {
		return names[d]
	}
	return fmt.Sprintf("durability %d", int(d))
}

// Journal keeps one replica's state. Its methods may be called concurrently, but for those of one
// [Cut].
//
// Whatever can't be written ends the journal for good: nothing is tried again, since nobody knows
// what a disk has after a write that has failed. From then on each method that returns an error
// returns that one.
type Journal interface {
	// Durability is what the journal promises. It is constant.
	Durability() Durability

	// Past is what the journal holds. The zero Past is of one that has no state.
	Load() (Contents, error)
	// Begin replaces the state by another one, of which life is the first incarnation; cut is nil
	// for the state before the first turn. Records that were appended before are forgotten. It
	// returns when all that is durable; a crash before leaves the old state or the new one. The
	// first owner is the only one: another gets an *[OwnerError], and nothing is changed.
	Reset(owner Owner, incarnation uint64, checkpoint CheckpointWriter) error
	// Continue adds an incarnation to those whose state this is. It returns when that is durable.
	AddIncarnation(incarnation uint64) error
	// SetAside makes a durable copy of the state, which later changes do not affect, and returns
	// its location for an operator. A replica calls it before Begin would discard entries that the
	// group does not have; entries is their number, or 0 if that is unknown. An implementation that
	// limits the number of copies should retain those with the most entries. After an error the
	// state is unchanged.
	SetAside(entries uint64) (location string, err error)

	// Append adds a record, and returns its number. Its parts are read back as one; they mustn't
	// all be empty, nor change afterwards. Numbers grow, and are never used again. It never waits
	// for the disk. Without a state nothing is appended.
	Append(parts ...[]byte) uint64
	// Sync asks for all that was appended to become durable now, and doesn't wait for that. Unasked
	// it does within 50 ms.
	RequestSync()
	// Durable waits until more than the records up to above are durable, and returns the number up
	// to which they are. At Async these outlast the process, and 50 ms later a power cut, too.
	WaitDurable(ctx context.Context, above uint64) (uint64, error)

	// Cut begins a cut.
	NewCheckpoint() (CheckpointWriter, error)
	// Close makes durable what was appended, and ends the journal.
	Close() error
}

// Cut is the state of a replica after some turn, while it is written. It must be closed.
type CheckpointWriter interface {
	io.Writer
	// Read opens what was written until now. It may be used after the cut is closed.
	Read() (File, error)
	// Keep makes the journal begin with this cut, in the place of the one that it has. Records up
	// to the number upTo are forgotten. It returns when all that is durable; a crash before leaves
	// the older cut with all its records, or this one.
	Commit(upTo uint64) error
	// Close forgets the cut, unless it was kept, by Keep or by Journal.Begin.
	Close() error
}

// File is a cut that is read. It must be closed.
type File interface {
	io.ReaderAt
	io.Closer
	Size() int64
}

// Owner is whose state a journal holds.
type Owner struct {
	Group   uint64 // the group's id, never 0
	Service string // the group's name
	Replica string // the replica's name
	Secret  []byte // the group's
}

func (o Owner) String() string {
	return fmt.Sprintf("%s of group %s (%x)", o.Replica, o.Service, o.Group)
}

// OwnerError says that a journal is another replica's, or another group's.
type OwnerError struct{ Has, Wants Owner }

func (e *OwnerError) Error() string {
	return fmt.Sprintf("journal: it belongs to %v, and this is %v", e.Has, e.Wants)
}

// Past is what a journal holds.
type Contents struct {
	Owner Owner // the zero value: nobody yet
	// Lives are the incarnations whose state this is, the oldest first. Whoever was one of them is
	// what this replica was.
	Incarnations []uint64
	// Damaged says why the state that the journal had can't be trusted. It was put aside, and the
	// journal has none.
	Corrupt error
	// Copied reports that the journal's files were copied since its checkpoint was written, so it
	// may be older than the state that the replica acknowledged. False is no proof of the opposite:
	// the rollback of a whole volume leaves no trace.
	Copied bool
	// Cut opens the cut with which the journal begins; nil: it begins before the first turn.
	Checkpoint func() (File, error)
	// Records are those after the cut, in their order. An error ends them. They must be read before
	// the journal is closed. Who reads them after the next Begin or Keep may get an error, or later
	// ones only.
	Records iter.Seq2[[]byte, error]
}

// IsEmpty says whether there is no state.
func (c Contents) IsEmpty() bool { return len(c.Incarnations) == 0 }
