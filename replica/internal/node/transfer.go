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

// patience ends a context when nothing has moved for too long. Whoever sees something move says so.
// Its methods may be called concurrently.
type stallTimer struct {
	timer *time.Timer
	limit atomic.Int64
	cause atomic.Pointer[error]
}

// withPatience returns a context that ends with cause unless something moves within limit.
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

// moved: something has. Nobody (nil) is always patient.
func (timer *stallTimer) reset() {
	if timer != nil {
		timer.timer.Reset(time.Duration(timer.limit.Load()))
	}
}

// now waits for something else, which may take so long.
func (timer *stallTimer) setTimeout(limit time.Duration, cause *error) {
	timer.limit.Store(int64(limit))
	timer.cause.Store(cause)
	timer.reset()
}

var (
	errStalled        = fmt.Errorf("replica: nothing of the snapshot has moved for %v", member.TransferTimeout)
	errRestoreStalled = fmt.Errorf("replica: Restore has neither read nor returned for %v", restoreStallTimeout)
	errRestoreBlocked = errors.New("replica: Restore waits for a turn that hasn't ended: a handler hangs")
)

// movingReader is what Restore reads from: each read is progress. After the transfer's end it reads
// nothing more.
type progressReader struct {
	ctx   context.Context
	r     io.Reader
	timer *stallTimer
}

// Read implements io.Reader.
func (m progressReader) Read(b []byte) (int, error) {
	if m.ctx.Err() != nil {
		return 0, context.Cause(m.ctx)
	}
	m.timer.reset()
	return m.r.Read(b)
}

// movingFile is a cut that is read: each read is progress.
type progressFile struct {
	journal.File
	timer *stallTimer
}

// ReadAt implements io.ReaderAt.
func (f progressFile) ReadAt(b []byte, at int64) (int, error) {
	f.timer.reset()
	return f.File.ReadAt(b, at)
}

// incoming is where a snapshot is while it comes, and is restored: the journal, which begins with
// it, or a spool.
type checkpointSink interface {
	io.WriteCloser
	// Cut is the snapshot, if it is whole.
	Checkpoint() (*checkpoint.Checkpoint, error)
	// Leave is the snapshot, when it is whole, for who restores it later. Close doesn't end that.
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

// spool returns one for a snapshot that comes.
func (in *incarnation) newSpool() *checkpoint.Spool {
	return checkpoint.NewSpool(in.n.config.SpoolDir, min(in.memory.Limit()/8, 16<<20), &in.memory.Transfer)
}

// spooled is a snapshot in a spool.
type spoolSink struct {
	*checkpoint.Spool
	detached bool
}

// Leave implements incoming.
func (s *spoolSink) Detach() member.State {
	s.detached = true
	return s.Spool
}

// Close implements incoming.
func (s *spoolSink) Close() error {
	if s.detached {
		return nil
	}
	return s.Spool.Close()
}

// kept is the cut with which a journal has begun. It can be read when that has another one, too.
type checkpointFile struct{ journal.File }

// Cut implements member.State.
func (f checkpointFile) Checkpoint() (*checkpoint.Checkpoint, error) {
	return checkpoint.Open(f, f.Size())
}

// toKeep is a snapshot in the journal.
type journalSink struct {
	w    journal.CheckpointWriter
	file journal.File // nil: it wasn't read yet, or another one closes it
}

// Write implements incoming.
func (s *journalSink) Write(b []byte) (int, error) { return s.w.Write(b) }

// Cut implements incoming.
func (s *journalSink) Checkpoint() (*checkpoint.Checkpoint, error) {
	file, err := s.w.Read()
	if err != nil {
		return nil, err
	}
	s.file = file
	return checkpoint.Open(file, file.Size())
}

// Leave implements incoming.
func (s *journalSink) Detach() member.State {
	file := s.file
	s.file = nil
	return checkpointFile{file}
}

// Close implements incoming.
func (s *journalSink) Close() error {
	var err error
	if s.file != nil {
		err = s.file.Close()
	}
	return errors.Join(err, s.w.Close())
}
