package executor

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/internal/turn"
)

// A runContext is the context of an ordinary handler. It has the values of the RPC and of the turn,
// and ends with the RPC, the primary's epoch, the deadline or the run. It is safe for concurrent
// use.
//
// Most handlers never wait for their context, and a context that can be canceled takes a tenth of a
// small call's allocations. So that one is created on demand.
type runContext struct {
	rpc, epoch context.Context
	env        *turn.Turn
	deadline   time.Time

	hasEnded atomic.Bool
	inner    atomic.Pointer[cancelable] // nil until it is needed
}

type cancelable struct {
	context.Context
	cancel func()
}

// Deadline implements context.Context.
func (c *runContext) Deadline() (time.Time, bool) { return c.deadline, true }

// Done implements context.Context.
func (c *runContext) Done() <-chan struct{} { return c.cancelable().Done() }

// Err implements context.Context.
func (c *runContext) Err() error {
	if c.inner.Load() == nil && !c.isInterrupted() && !c.hasEnded.Load() && time.Now().Before(c.deadline) {
		return nil
	}
	return c.cancelable().Err()
}

// Value implements context.Context.
func (c *runContext) Value(key any) any {
	if v := c.env.Context().Value(key); v != nil {
		return v
	}
	if inner := c.inner.Load(); inner != nil { // lets a derived context do without a goroutine
		return inner.Value(key)
	}
	return c.rpc.Value(key)
}

// isInterrupted reports whether the RPC or the epoch has ended.
func (c *runContext) isInterrupted() bool { return c.rpc.Err() != nil || c.epoch.Err() != nil }

// cancelable returns the context that implements Done.
func (c *runContext) cancelable() context.Context {
	if inner := c.inner.Load(); inner != nil {
		return inner
	}

	ctx, cancel := context.WithDeadline(c.rpc, c.deadline)
	stop := context.AfterFunc(c.epoch, cancel)
	inner := &cancelable{ctx, func() {
		stop()
		cancel()
	}}
	isFirst := c.inner.CompareAndSwap(nil, inner)

	// A call of end may have missed inner. And AfterFunc cancels on another goroutine, too late for
	// a caller that is about to check the context.
	if !isFirst || c.hasEnded.Load() || c.epoch.Err() != nil {
		inner.cancel()
	}
	return c.inner.Load()
}

// end cancels the context.
func (c *runContext) end() {
	c.hasEnded.Store(true)
	if inner := c.inner.Load(); inner != nil {
		inner.cancel()
	}
}
