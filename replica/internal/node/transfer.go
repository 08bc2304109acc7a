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
type patience struct {
	timer *time.Timer
	limit atomic.Int64
	cause atomic.Pointer[error]
}

// withPatience returns a context that ends with cause unless something moves within limit.
func withPatience(
	ctx context.Context, limit time.Duration, cause *error,
) (context.Context, *patience, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	p := new(patience)
	p.limit.Store(int64(limit))
	p.cause.Store(cause)
	p.timer = time.AfterFunc(limit, func() { cancel(*p.cause.Load()) })
	return ctx, p, func() {
		p.timer.Stop()
		cancel(nil)
	}
}

// moved: something has. Nobody (nil) is always patient.
func (p *patience) moved() {
	if p != nil {
		p.timer.Reset(time.Duration(p.limit.Load()))
	}
}

// now waits for something else, which may take so long.
func (p *patience) now(limit time.Duration, cause *error) {
	p.limit.Store(int64(limit))
	p.cause.Store(cause)
	p.moved()
}

var (
	errStalled    = fmt.Errorf("replica: nothing of the snapshot has moved for %v", member.TransferSilence)
	errUnrestored = fmt.Errorf("replica: Restore has neither read nor returned for %v", restoreSilence)
	errTurnHangs  = errors.New("replica: Restore waits for a turn that hasn't ended: a handler hangs")
)

// movingReader is what Restore reads from: each read is progress. After the transfer's end it reads
// nothing more.
type movingReader struct {
	ctx context.Context
	r   io.Reader
	p   *patience
}

// Read implements io.Reader.
func (m movingReader) Read(b []byte) (int, error) {
	if m.ctx.Err() != nil {
		return 0, context.Cause(m.ctx)
	}
	m.p.moved()
	return m.r.Read(b)
}

// movingFile is a cut that is read: each read is progress.
type movingFile struct {
	journal.File
	p *patience
}

// ReadAt implements io.ReaderAt.
func (f movingFile) ReadAt(b []byte, at int64) (int, error) {
	f.p.moved()
	return f.File.ReadAt(b, at)
}

// incoming is where a snapshot is while it comes, and is restored: the journal, which begins with
// it, or a spool.
type incoming interface {
	io.WriteCloser
	// Cut is the snapshot, if it is whole.
	Cut() (*checkpoint.Cut, error)
	// Leave is the snapshot, when it is whole, for who restores it later. Close doesn't end that.
	Leave() member.State
}

func (in *incarnation) newIncoming() (incoming, error) {
	if !in.n.hasJournal() {
		return &spooled{Spool: in.spool()}, nil
	}
	c, err := in.n.config.Journal.Cut()
	if err != nil {
		return nil, journalError{err}
	}
	return &toKeep{in: c}, nil
}

// spool returns one for a snapshot that comes.
func (in *incarnation) spool() *checkpoint.Spool {
	return checkpoint.NewSpool(in.n.config.Spool, min(in.memory.Bound()/8, 16<<20), &in.memory.Transfer)
}

// spooled is a snapshot in a spool.
type spooled struct {
	*checkpoint.Spool
	left bool
}

// Leave implements incoming.
func (s *spooled) Leave() member.State {
	s.left = true
	return s.Spool
}

// Close implements incoming.
func (s *spooled) Close() error {
	if s.left {
		return nil
	}
	return s.Spool.Close()
}

// kept is the cut with which a journal has begun. It can be read when that has another one, too.
type kept struct{ journal.File }

// Cut implements member.State.
func (k kept) Cut() (*checkpoint.Cut, error) { return checkpoint.Open(k, k.Size()) }

// toKeep is a snapshot in the journal.
type toKeep struct {
	in   journal.Cut
	file journal.File // nil: it wasn't read yet, or another one closes it
}

// Write implements incoming.
func (k *toKeep) Write(b []byte) (int, error) { return k.in.Write(b) }

// Cut implements incoming.
func (k *toKeep) Cut() (*checkpoint.Cut, error) {
	file, err := k.in.Read()
	if err != nil {
		return nil, err
	}
	k.file = file
	return checkpoint.Open(file, file.Size())
}

// Leave implements incoming.
func (k *toKeep) Leave() member.State {
	file := k.file
	k.file = nil
	return kept{file}
}

// Close implements incoming.
func (k *toKeep) Close() error {
	var err error
	if k.file != nil {
		err = k.file.Close()
	}
	return errors.Join(err, k.in.Close())
}
