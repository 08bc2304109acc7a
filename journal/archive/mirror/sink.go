// Package mirror delivers every change of a group's rows to another system, exactly once.
//
// A mirror is a process of the service that follows the group's archive, executes the logged calls
// with the service's own handlers, and commits the changed rows to a [Sink]. It only reads the
// archive, so it cannot delay the group. Package postgres has the sink for PostgreSQL, and
// server.WithMirror makes a service's binary a mirror. Other programs call [Run].
//
// A mirror keeps these rules:
//
//   - A batch ends between two entries, so the sink always holds a state that the group had.
//   - The sink stores its position with each batch. The mirror stores nothing else: it restarts
//     from the newest base at or before that position.
//   - It delivers an entry only if the output matches the primary's checksum or, without a
//     checksum, if the versions are equal.
//   - If its own code cannot reproduce an entry, it exits. If the log does not continue, it
//     finishes the timeline and then resets the sink from a later base.
//   - It changes to another group ID only with consent, because a test restore looks like a real
//     one.
//
// See docs/guides/mirror.md.
package mirror

import (
	"context"
	"iter"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal/archive"
)

// A Sink stores the rows of one group together with their position. A mirror calls one method at a
// time, and retries after any error. Package mirrortest checks an implementation.
//
// Clients choose the keys and the rows, so no value may make a sink fail: the mirror would retry
// that batch without end.
type Sink interface {
	// Position returns the To of the last committed batch, or the zero Position if there is none.
	Position(ctx context.Context) (Position, error)
	// Commit stores the changes of b and the position b.To in one atomic step. It must fail and
	// change nothing unless the position is b.From. After an error the batch may or may not be
	// stored; the mirror finds out with Position.
	//
	// ctx has no deadline, because a reset can be of any size. A sink must therefore detect a dead
	// connection itself. Until Commit returns, the mirror's position only grows older.
	Commit(ctx context.Context, b Batch) error
}

// A Position identifies a state of the group. Compare positions with ==. The zero value is the
// position of an empty sink.
type Position struct {
	Timeline  string // the timeline's name in the archive
	Entry     uint64 // the last entry that the state includes
	UnixMicro int64  // the group's time at that entry; a rollback reuses numbers, but at other times
}

// newPosition converts a position in a timeline's log. The initial state of a new group has no
// time, which becomes a UnixMicro of 0.
func newPosition(timeline string, p archive.Position) Position {
	if p.Time.IsZero() {
		return Position{Timeline: timeline, Entry: p.Entry}
	}
	return Position{Timeline: timeline, Entry: p.Entry, UnixMicro: p.Time.UnixMicro()}
}

func (p Position) isZero() bool { return p == Position{} }

// inLog returns p as a position in its timeline's log. It is the inverse of newPosition.
func (p Position) inLog() archive.Position {
	if p.UnixMicro == 0 {
		return archive.Position{Entry: p.Entry}
	}
	return archive.Position{Entry: p.Entry, Time: time.UnixMicro(p.UnixMicro).UTC()}
}

// A Batch leads a sink from one state of the group to another.
type Batch struct {
	From, To Position
	// Reset, if not empty, is the reason why the changes replace all rows. The first batch is a
	// reset. The changes of a reset have no Call, Method, Principal or Before. A reset can go back
	// in a timeline, so a sink that keeps a history should delete that timeline's changes after To.
	Reset string
	// Changes yields the changes in the order of their execution, and may yield none. Those of a
	// reset are the whole state, so avoid collecting them. The iterator may be used repeatedly
	// until Commit returns.
	Changes iter.Seq[Change]
	// Tables has the row type of each table and topic that the mirror's release declares. A change
	// can also name a table that only an earlier release has declared, for which the map has no
	// entry. Do not modify the map.
	Tables map[string]protoreflect.MessageType
}

// A Change creates, replaces or deletes one row of a table, or one event of a topic.
type Change struct {
	// Entry is the entry of the log that has committed the change, and Call the one that began its
	// call. They differ for a stream, and for a call that waits or has side effects.
	Entry, Call uint64
	Time        time.Time // the group's time at Entry, in UTC
	// Method is the call's full method name, or names a timer or a migration. It is empty for other
	// work of the library, such as a move between shards.
	Method    string
	Principal string // empty for an anonymous caller

	Table string
	Key   understudy.Path // any bytes; see understudy.SplitKey
	// Before and After hold the row in the binary protobuf encoding. Before is nil for a new row,
	// and After for a deleted one. A row without any field is empty but not nil. Do not modify
	// either slice.
	Before, After []byte
}
