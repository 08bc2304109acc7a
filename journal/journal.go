// Package journal defines the storage from which a replica recovers after its process or machine
// restarts.
//
// A [Journal] holds one state: an optional checkpoint, followed by numbered records. Both are
// opaque to the journal. A replica waits until a record is durable before it acknowledges it.
//
// [Memory] stores nothing and is the default. Module
// github.com/understudy-rpc/understudy/journal/disk stores the journal in a directory.
package journal

import (
	"context"
	"fmt"
	"io"
	"iter"
)

// Durability specifies which failures acknowledged data survives. A group's guarantee is that of
// its weakest replica, so it rejects one with a lower value than its own.
type Durability int

const (
	// InMemory loses the state when the process exits.
	InMemory Durability = iota
	// Async survives a process crash, but may lose the last 50 ms on power loss.
	Async
	// Sync survives both a process crash and power loss.
	Sync
)

func (d Durability) String() string {
	names := [...]string{"memory", "async", "sync"}
	if d >= 0 && int(d) < len(names) {
		return names[d]
	}
	return fmt.Sprintf("durability %d", int(d))
}

// Journal stores one replica's state. It is safe for concurrent use.
//
// A write error is permanent and is not retried, because the disk's contents are then unknown.
// Every method that returns an error returns that error from then on.
type Journal interface {
	// Durability returns the journal's guarantee, which never changes.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	Durability() Durability

	// Load returns the stored state. A new journal returns the zero Contents.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	Load() (Contents, error)
	// Reset atomically replaces the state with checkpoint, discards all records, and makes
	// incarnation the only incarnation. A nil checkpoint stands for the service's initial state.
	// Reset returns once the change is durable. The first call fixes the owner: a different owner
	// gets an *[OwnerError] and changes nothing.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	Reset(owner Owner, incarnation uint64, checkpoint CheckpointWriter) error
	// AddIncarnation appends to Contents.Incarnations, unless that already ends with incarnation.
	// It returns once the change and all earlier records are synced, even at Async.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	AddIncarnation(incarnation uint64) error
	// SetAside makes a durable copy of the state, which later changes do not affect, and returns
	// its location for an operator. A replica calls it before Reset would discard entries that the
	// group does not have; entries is their number, or 0 if that is unknown. An implementation that
	// limits the number of copies should retain those with the most entries. After an error the
	// state is unchanged.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	SetAside(entries uint64) (location string, err error)

	// Append adds the concatenation of parts as one record and returns its number, without waiting
	// for the disk. The record must not be empty, and parts must not be modified afterwards.
	// Numbers increase and are never reused. Records appended before the first Reset are dropped.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	Append(parts ...[]byte) uint64
	// RequestSync starts to make all appended records durable, and returns immediately. Without it
	// they become durable within 50 ms.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	RequestSync()
	// WaitDurable blocks until the highest durable record number exceeds above, and returns that
	// number. At Async, durable records survive a process crash at once and power loss 50 ms later.
	// If ctx ends first, it returns the cause of ctx.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	WaitDurable(ctx context.Context, above uint64) (uint64, error)
	// Synced returns a number up to which the records survive a power failure, even at Async. It
	// does not block. It may lag, but reaches each number from Append without any further call.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	Synced() uint64

	// NewCheckpoint returns a writer for a new checkpoint.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	NewCheckpoint() (CheckpointWriter, error)
	// Close makes all appended records durable and closes the journal.
	Close() error
}

// CheckpointWriter writes a checkpoint. It must be closed, and is not safe for concurrent use.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type CheckpointWriter interface {
	io.Writer
	// Read opens the data written so far. The File stays valid after the writer is closed.
	Read() (File, error)
	// Commit atomically replaces the journal's checkpoint with this one and discards the records
	// numbered up to upTo. It returns once the change is durable.
	Commit(upTo uint64) error
	// Close discards the checkpoint, unless it was committed by Commit or Journal.Reset.
	Close() error
}

// File is a checkpoint opened for reading. Size is in bytes. It must be closed.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type File interface {
	io.ReaderAt
	io.Closer
	Size() int64
}

// Owner identifies the replica that a journal belongs to.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Owner struct {
	Group   uint64 // the group's id, never 0
	Service string // the group's name
	Replica string // the replica's name
	Secret  []byte // the group's secret
}

func (o Owner) String() string {
	return fmt.Sprintf("%s of group %s (%x)", o.Replica, o.Service, o.Group)
}

// OwnerError reports that a journal belongs to Has, but was used by Wants.
type OwnerError struct {
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	Has, Wants Owner
}

func (e *OwnerError) Error() string {
	text := fmt.Sprintf("journal: wrong owner: it belongs to %v, not to %v", e.Has, e.Wants)

	// A replica's name defaults to that of its host.
	if e.Has.Service == e.Wants.Service && e.Has.Replica != e.Wants.Replica {
		text += "; if the host's name has changed, start with -name " + e.Has.Replica
	}
	return text
}

// Contents is the state stored in a journal.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Contents struct {
	Owner Owner // zero before the first Reset
	// Incarnations lists the runs of the replica that wrote this journal, oldest first. After a
	// restart, the replica can take the place of any of them in the group's in-sync set.
	Incarnations []uint64
	// Corrupt, if not nil, describes corruption in the stored state. That state is not loaded, so
	// the journal is empty.
	Corrupt error
	// Copied reports that the journal's files were copied since its checkpoint was written, so it
	// may be older than the state that the replica acknowledged. It can be outdated even if Copied
	// is false, because the rollback of a whole volume leaves no trace.
	Copied bool
	// Checkpoint opens the checkpoint. It is nil if the records start at the initial state.
	Checkpoint func() (File, error)
	// Records iterates over the records after the checkpoint, in order, and stops at an error. Use
	// it before closing the journal. After a later Reset or Commit it may fail, or omit the
	// discarded records.
	Records iter.Seq2[[]byte, error]
}

// IsEmpty reports whether the journal has no state.
func (c Contents) IsEmpty() bool { return len(c.Incarnations) == 0 }
