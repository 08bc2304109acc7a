package replay

import (
	"iter"
	"time"

	"google.golang.org/protobuf/proto"
)

// File is a snapshot file whose checkpoint an executor has restored. It must be closed, and is not
// safe for concurrent use.
type File interface {
	// Steps executes the entries after the checkpoint, and stops after an error. It may be used
	// only once.
	Steps() iter.Seq2[Step, error]
	// Hash returns the hash with which replicas compare their states. It covers the service's
	// state, timers, outboxes, idempotency records, parked turns and open streams.
	Hash() ([]byte, error)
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

	Difference string
	Unverified bool
}

// Write describes the change of one row. understudytest.Write documents the fields.
type Write struct {
	Table, Key    string
	Before, After proto.Message
}
