package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// stallTimer cancels a context when an operation stops making progress. It is safe for concurrent
// use.
type stallTimer struct {
	timer *time.Timer
	limit atomic.Int64
	cause atomic.Pointer[error]
}

// withStallTimer returns a context that is canceled with cause if the timer is not reset for limit.
func withStallTimer(
	ctx context.Context, limit time.Duration, cause *error,
) (context.Context, *stallTimer, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	timer := new(stallTimer)
	timer.limit.Store(int64(limit))
	timer.cause.Store(cause)
	timer.timer = time.AfterFunc(limit, func() { cancel(*timer.cause.Load()) })
	return ctx, timer, func() {
		timer.timer.Stop()
		cancel(nil)
	}
}

// reset records progress. It does nothing on a nil timer.
func (timer *stallTimer) reset() {
	if timer != nil {
		timer.timer.Reset(time.Duration(timer.limit.Load()))
	}
}

// setTimeout restarts the timer with a new limit and cause.
func (timer *stallTimer) setTimeout(limit time.Duration, cause *error) {
	timer.limit.Store(int64(limit))
	timer.cause.Store(cause)
	timer.reset()
}

var (
	errStalled        = errors.New("replica: state transfer stalled")
	errRestoreStalled = fmt.Errorf("replica: Restore has neither read nor returned for %v", member.PauseTimeout)
	errRestoreBlocked = errors.New("replica: Restore is blocked by a handler that has not returned")
)

// progressReader resets a stall timer on each read, and fails once ctx is done.
type progressReader struct {
	ctx   context.Context
	r     io.Reader
	timer *stallTimer
}

// Read implements io.Reader.
func (p progressReader) Read(b []byte) (int, error) {
	if p.ctx.Err() != nil {
		return 0, context.Cause(p.ctx)
	}
	p.timer.reset()
	return p.r.Read(b)
}

// progressFile resets a stall timer on each read.
type progressFile struct {
	journal.File
	timer *stallTimer
}

// ReadAt implements io.ReaderAt.
func (f progressFile) ReadAt(b []byte, at int64) (int, error) {
	f.timer.reset()
	return f.File.ReadAt(b, at)
}

// checkpointSink stores an incoming checkpoint: in the journal if there is one, or in a spool.
type checkpointSink interface {
	io.WriteCloser
	// Checkpoint verifies and returns the written data.
	Checkpoint() (*checkpoint.Checkpoint, error)
	// Detach transfers the verified checkpoint to the caller, so that it remains valid after Close.
	Detach() member.State
}

func (in *incarnation) newSink() (checkpointSink, error) {
	if !in.n.hasJournal() {
		return &spoolSink{Spool: in.newSpool()}, nil
	}
	c, err := in.n.config.Journal.NewCheckpoint()
	if err != nil {
		return nil, journalError{err}
	}
	return &journalSink{w: c}, nil
}

func (in *incarnation) newSpool() *checkpoint.Spool {
	return checkpoint.NewSpool(in.n.config.SpoolDir, min(in.memory.Limit()/8, 16<<20), &in.memory.Transfer)
}

// spoolSink is the checkpointSink of a replica without a journal.
type spoolSink struct {
	*checkpoint.Spool
	detached bool
}

// Detach implements checkpointSink.
func (s *spoolSink) Detach() member.State {
	s.detached = true
	return s.Spool
}

// Close implements checkpointSink.
func (s *spoolSink) Close() error {
	if s.detached {
		return nil
	}
	return s.Spool.Close()
}

// checkpointFile is an open journal checkpoint. It stays readable after a newer one replaces it.
type checkpointFile struct{ journal.File }

// Checkpoint implements member.State.
func (f checkpointFile) Checkpoint() (*checkpoint.Checkpoint, error) {
	return checkpoint.Open(f, f.Size())
}

// journalSink is a checkpointSink that writes an uncommitted journal checkpoint.
type journalSink struct {
	w    journal.CheckpointWriter
	file journal.File // nil before Checkpoint and after Detach
}

// Write implements checkpointSink.
func (s *journalSink) Write(b []byte) (int, error) { return s.w.Write(b) }

// Checkpoint implements checkpointSink.
func (s *journalSink) Checkpoint() (*checkpoint.Checkpoint, error) {
	file, err := s.w.Read()
	if err != nil {
		return nil, err
	}
	s.file = file
	return checkpoint.Open(file, file.Size())
}

// Detach implements checkpointSink.
func (s *journalSink) Detach() member.State {
	file := s.file
	s.file = nil
	return checkpointFile{file}
}

// Close implements checkpointSink.
func (s *journalSink) Close() error {
	var err error
	if s.file != nil {
		err = s.file.Close()
	}
	return errors.Join(err, s.w.Close())
}
