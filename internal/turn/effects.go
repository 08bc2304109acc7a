package turn

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// Outside is what a turn can do outside its group (N1).
type Effects interface {
	// Act does it on the replica that leads, and returns there, and on every other replica, what
	// has come out, as it is in the order. Its error is a status that no other replica has seen:
	// this one's state is of no use any more. ctx ends with the turn.
	Perform(ctx context.Context, t *Turn, a *Effect) (EffectResult, error)
	// Begin lets f run in the turn, when its handler waits, and Runs says whether such a function
	// does now. wait waits for its end.
	Spawn(t *Turn, f func()) (wait func())
	InCoroutine() bool
	// At lets the group call one of its methods at a time, in microseconds since 1970.
	Schedule(t *Turn, at int64, method string, message []byte) error
}

// Act is something that a turn does outside its group.
type Effect struct {
	Name     string // for who wonders why the turn takes long
	Digest   uint32 // a digest of what is asked for: deterministic handlers ask the same everywhere
	MaxBytes int    // bytes of an outcome; more is an error in its place
	// Do does it. One replica after the other may call it, with the same id. ctx ends when the
	// replica doesn't lead any more; then Do isn't waited for.
	Do func(ctx context.Context, d EffectInfo) EffectResult
	// On names the group that is called; empty: it isn't one. Then there is a session at it, for
	// which Open is called first, as Do is.
	Target string
	Open   func(ctx context.Context, d EffectInfo) (Session, error)
	// Speak lets the other group hear who leads this one now, in their session. It doesn't wait.
	Announce func(d EffectInfo)
}

// Doing is what who does something must know.
type EffectInfo struct {
	ID          string          // names the act, for ever
	Retry       bool            // another replica may have done it before
	EpochCtx    context.Context // ends when the replica doesn't lead any more
	Epoch       uint64          // of its reign
	SessionName string          // a name for At: a group that is called several times at once has several
	Session     Session         // zero without one
}

// Session is what one group has at another one (N3). It is part of its state.
type Session struct {
	Group, Number, Token uint64
	Nonce                [16]byte
	Calls                uint64 // were begun in it, by one group or the other's former primaries
}

// Outcome is what has come out: a message, or an error, which becomes a status.
type EffectResult struct {
	Message         []byte
	Err             error
	Header, Trailer metadata.MD
	SessionEnded    bool // the session has: the next call needs another one
	NotExecuted     bool // … and this one, too: the other group doesn't know it, and never will
}

// acts lets a unary handler, besides what it has begun with understudy.Go, do one thing at a time
// outside, and nothing after its turn: it may have other goroutines.
type effectGuard struct {
	mu     sync.Mutex // held by who does something
	ended  atomic.Bool
	cancel atomic.Pointer[context.CancelFunc] // of what is being done; nil: nothing was
}

var (
	errConcurrentEffects = status.Error(codes.FailedPrecondition,
		"understudy: a handler's goroutines call outside its group at the same time: in which order can't be told")
	errAfterTurn = status.Error(codes.FailedPrecondition,
		"understudy: a handler's goroutine calls outside its group after the handler's turn")
)

// Act does something outside the group of the turn, which must have an Outside.
func (t *Turn) Perform(e *Effect) (EffectResult, error) {
	if t.stream != nil || t.Effects.InCoroutine() {
		return t.Effects.Perform(context.Background(), t, e)
	}
	if !t.guard.mu.TryLock() {
		return EffectResult{}, errConcurrentEffects
	}
	defer t.guard.mu.Unlock()
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	t.guard.cancel.Store(&stop)
	if t.guard.ended.Load() {
		return EffectResult{}, errAfterTurn
	}
	return t.Effects.Perform(ctx, t, e)
}

// End is called when a unary handler has returned: nothing is done outside from then on.
func (t *Turn) End() {
	t.guard.ended.Store(true)
	if stop := t.guard.cancel.Load(); stop != nil {
		(*stop)()
		t.guard.mu.Lock()
		defer t.guard.mu.Unlock()
	}
}

// MostActs is how much a turn may do outside.
const MaxEffects = 1 << 16

// Next names the next thing that the turn does outside: the same on every replica, and never again,
// in the group with that id, with which the name begins. Its number is from 1; MostActs are
// allowed.
func (p *Position) NextEffect(group uint64) (id string, number int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.effects++
	// The epoch tells turns apart that had one place, the first of which was lost.
	return fmt.Sprintf("%x-%d-%d-%d", group, p.order.First, p.order.OrderNum, p.effects), p.effects
}

// SkippedEffects is how many of a turn's effect numbers SkipEffects reserves.
const SkippedEffects = MaxEffects / 2

// SkipEffects reserves the numbers that a skipped handler may have used before it crashed. Handlers
// that run later in the turn then reuse neither its idempotency keys nor its logged results.
func (p *Position) SkipEffects() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.effects = max(p.effects, SkippedEffects)
}
