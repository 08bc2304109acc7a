package replay

import (
	"io"
	"iter"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// File is a snapshot file whose checkpoint an executor has restored. It must be closed, and is not
// safe for concurrent use.
type File interface {
	// Steps executes the entries after the checkpoint, and stops after an error. It may be used
	// only once.
	Steps() iter.Seq2[Step, error]
	// Continue executes a further record, which holds the checksums of its own entries. It first
	// adds skipped to the file's skips. Its steps have no Request, Reply or Writes, because a row
	// that cannot be decoded would look like a deletion there. It stops after an error.
	Continue(record *pb.JournalRecord, skipped []string) iter.Seq2[Step, error]
	// Rows captures the encoded rows of all tables, each as a change that creates it.
	Rows() iter.Seq[Change]
	// CarriedTables returns the tables that have rows, although the release does not declare them.
	CarriedTables() []string
	// Save writes the current state as a snapshot file without entries. Steps must have executed
	// the whole file, and Continue nothing.
	Save(w io.Writer) error
	// Hash returns the hash with which replicas compare their states. It covers the service's
	// state, timers, outboxes, idempotency records, parked turns and open streams.
	Hash() ([]byte, error)
	// Inspect describes the state after the latest step.
	Inspect() (State, error)
	// Close ends the handlers that have not returned.
	Close()
}

// Step describes the execution of one entry. understudytest.Step documents the fields.
type Step struct {
	Entry, Call uint64
	Time        time.Time
	Method      string
	Keys        []string
	Principal   string

	Request, Reply proto.Message
	Err            error
	Writes         []Write
	Changes        []Change // the encoded form of Writes

	Difference string
	Unverified bool
}

// Write describes the change of one row. understudytest.Write documents the fields.
type Write struct {
	Table, Key    string
	Before, After proto.Message
}

// Change is a [Write] with encoded rows, which must not be modified. A row is nil if it does not
// exist.
type Change struct {
	Table, Key    string
	Before, After []byte
}

// State is what all builds of one protocol must agree on after a step, apart from the text of
// errors. The tests of the golden files compare it. It shares memory with the executor, so the
// caller must not modify it, or use it after the next step.
type State struct {
	Header  *pb.CheckpointHeader // the replicated tables, the parked turns and the streams
	Service []byte               // the service's part of a checkpoint
	Digest  uint64               // of all outputs so far, without their metadata

	RowsCost, RecordsCost int // in the state quota, in bytes

	// The remaining fields describe the step's turn, if it has one.
	Reply      *pb.LoggedReply // nil while the turn is parked
	EffectKeys []string        // the idempotency keys of the side effects that it waits for
	Executions []string        // the IDs by which an operator could skip its handlers
	Admitted   int             // the bytes that it was granted, or has counted in a stream's allowance
}
