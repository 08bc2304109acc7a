package transfer

import (
	"context"
	"errors"
	"io"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/internal/traffic"
)

// ErrStalled is the usual cause with which a StallTimer cancels its context.
var ErrStalled = errors.New("replica: state transfer stalled")

// StallTimer cancels a context when an operation stops making progress. It is safe for concurrent
// use. A nil StallTimer never expires.
type StallTimer struct {
	timer *traffic.Timer
	limit atomic.Int64
	cause atomic.Pointer[error]
}

// WithStallTimer returns a context that is canceled with cause if the timer is not reset for limit.
func WithStallTimer(
	ctx context.Context, limit time.Duration, cause error,
) (context.Context, *StallTimer, context.CancelFunc) {
	return WithMeteredStallTimer(ctx, nil, limit, cause)
}

// WithMeteredStallTimer is like WithStallTimer, but bulk data on a connection also resets the
// timer. It suits a limit that one response may exceed on a slow link. meter may be nil.
func WithMeteredStallTimer(
	ctx context.Context, meter *traffic.Meter, limit time.Duration, cause error,
) (context.Context, *StallTimer, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	t := new(StallTimer)
	t.limit.Store(int64(limit))
	t.cause.Store(&cause)
	t.timer = meter.AfterSilence(limit, func() { cancel(*t.cause.Load()) })
	return ctx, t, func() {
		t.timer.Stop()
		cancel(nil)
	}
}

// Reset records progress.
func (t *StallTimer) Reset() {
	if t != nil {
		t.timer.Reset(time.Duration(t.limit.Load()))
	}
}

// SetTimeout restarts the timer with a new limit and cause.
func (t *StallTimer) SetTimeout(limit time.Duration, cause error) {
	if t != nil {
		t.limit.Store(int64(limit))
		t.cause.Store(&cause)
		t.Reset()
	}
}

// Reader returns a reader that resets the timer on each read of r, and fails once ctx is done.
func (t *StallTimer) Reader(ctx context.Context, r io.Reader) io.Reader {
	return progressReader{ctx, r, t}
}

type progressReader struct {
	ctx   context.Context
	r     io.Reader
	timer *StallTimer
}

// Read implements io.Reader.
func (p progressReader) Read(b []byte) (int, error) {
	if p.ctx.Err() != nil {
		return 0, context.Cause(p.ctx)
	}
	p.timer.Reset()
	return p.r.Read(b)
}
