package transfer

import (
	"errors"
	"io"
	"iter"
	"sync/atomic"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// Staged is a verified checkpoint, and the log that follows it. It must be closed, and is not safe
// for concurrent use.
type Staged struct {
	// Log iterates over the records after the checkpoint.
	Log iter.Seq2[wal.Record, error]
	// Uncommitted holds the checkpoint in the replica's journal, which it has not replaced yet. It
	// is nil if there is no journal, or if the state comes from one.
	Uncommitted journal.CheckpointWriter

	data     storage                // nil after Detach
	verified *checkpoint.Checkpoint // nil in the result of Detach
}

// storage holds the bytes of a checkpoint.
type storage interface {
	Checkpoint() (*checkpoint.Checkpoint, error) // verifies them
	io.Closer
}

// journalFile is the storage of a journal. It stays readable after a newer checkpoint replaces it.
type journalFile struct{ journal.File }

// Checkpoint implements storage.
func (f journalFile) Checkpoint() (*checkpoint.Checkpoint, error) {
	return checkpoint.Open(f, f.Size())
}

func noRecords(func(wal.Record, error) bool) {}

// Checkpoint returns the checkpoint, which is valid until Close. It can fail only for the result of
// Detach.
func (s *Staged) Checkpoint() (*checkpoint.Checkpoint, error) {
	if s.verified != nil {
		return s.verified, nil
	}
	return s.data.Checkpoint()
}

// Detach returns the checkpoint alone, for a passive backup that restores it later. The result
// stays valid after s is closed, and keeps no decoded header in memory.
func (s *Staged) Detach() *Staged {
	detached := &Staged{Log: noRecords, data: s.data}
	s.data = nil
	return detached
}

// Close frees the checkpoint, unless it was committed or detached.
func (s *Staged) Close() (err error) {
	if s.data != nil {
		err = s.data.Close()
	}
	if s.Uncommitted != nil {
		err = errors.Join(err, s.Uncommitted.Close())
	}
	return err
}

// FromJournal stages the state in a journal. On success it takes ownership of log.File.
func FromJournal(log *wal.Log) (*Staged, error) {
	switch {
	case log.Err != nil:
		return nil, log.Err
	case log.Base == nil:
		return nil, errors.New("replica: journal has no checkpoint")
	}
	s := &Staged{Log: log.All(), data: journalFile{log.File}, verified: log.Base}
	log.File = nil
	return s, nil
}

// Stager stores incoming checkpoints. It is safe for concurrent use.
type Stager struct {
	// NewCheckpoint creates a checkpoint in the replica's journal. If it is nil, the Stager uses
	// NewSpool instead.
	NewCheckpoint func() (journal.CheckpointWriter, error)
	NewSpool      func() *checkpoint.Spool

	Fetched atomic.Int64 // total size of the chunks received from donors
}

// Stage stores and verifies the checkpoint that write produces.
func (st *Stager) Stage(write func(io.Writer) error) (*Staged, error) {
	s := &Staged{Log: noRecords}
	err := st.store(s, write)
	if err == nil {
		s.verified, err = s.data.Checkpoint()
	}
	if err != nil {
		_ = s.Close()
		return nil, err
	}
	return s, nil
}

// store writes the checkpoint to the journal, without committing it, or else to a spool. The caller
// must close s even after an error.
func (st *Stager) store(s *Staged, write func(io.Writer) error) error {
	if st.NewCheckpoint == nil {
		spool := st.NewSpool()
		s.data = spool
		return write(spool)
	}

	w, err := st.NewCheckpoint()
	if err != nil {
		return err
	}
	s.Uncommitted = w
	if err := write(w); err != nil {
		return err
	}

	file, err := w.Read()
	if err == nil {
		s.data = journalFile{file}
	}
	return err
}
