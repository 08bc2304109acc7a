// Package logs isolates the library from the user's slog.Handler, which may block, panic or call
// back into the library. The library logs while holding locks, so records are queued and handled in
// a separate goroutine. No other package may use the user's logger directly.
package logs

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"
)

// maxQueued is the capacity of the queue. Further records are dropped and counted.
const maxQueued = 1024

// Logger forwards records to the user's logger in order. Logging never blocks, and is safe for
// concurrent use and under any lock. Arguments must not be modified after they are logged.
type Logger struct {
	*slog.Logger
	queue   *queue // nil if records are discarded
	warning *lastWarning
	limiter *rateLimiter
	source  string // see PerSource
	burst   int
}

// New returns a Logger that forwards to user, or discards records if user is nil.
func New(user *slog.Logger) *Logger {
	// A store receives its replica's Logger as a slog.Logger. Wrapping it again would hide the
	// store's calls of During from the replica.
	if user != nil {
		if h, ok := user.Handler().(*handler); ok {
			return &Logger{Logger: user, queue: h.queue, warning: h.warning, limiter: &rateLimiter{}}
		}
	}

	h := &handler{warning: &lastWarning{}}
	if user != nil && user.Handler() != slog.DiscardHandler {
		h.queue = &queue{}
		h.user = user.Handler()
	}
	return &Logger{Logger: slog.New(h), queue: h.queue, warning: h.warning, limiter: &rateLimiter{}}
}

// NewRelay returns a Logger that discards records until RelayTo is called.
func NewRelay() *Logger {
	h := &handler{warning: &lastWarning{}, relay: new(atomic.Pointer[handler])}
	return &Logger{Logger: slog.New(h), warning: h.warning, limiter: &rateLimiter{}}
}

// RelayTo makes l and the Loggers that derive from it forward their records to the user's logger of
// to. The records get the attributes args, and not those of to. They do not count for its
// LastWarning. RelayTo does nothing unless l is from NewRelay.
func (l *Logger) RelayTo(to *Logger, args ...any) {
	relay := l.Handler().(*handler).relay
	if relay == nil {
		return
	}

	root := to.Handler().(*handler)
	for root.parent != nil {
		root = root.parent
	}
	relay.Store(slog.New(root).With(args...).Handler().(*handler))
}

// Default returns a Logger that forwards to slog.Default().
func Default() *Logger { return New(slog.Default()) }

// With is like [slog.Logger.With].
func (l *Logger) With(args ...any) *Logger {
	derived := *l
	derived.Logger = l.Logger.With(args...)
	return &derived
}

// Flush waits until the queue is empty or the timeout expires. The caller must not hold a lock.
func (l *Logger) Flush(timeout time.Duration) {
	if l.queue == nil {
		return
	}
	done := l.queue.drained()
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-done:
	case <-timer.C:
	}
}

// handler queues records for the user's handler. It applies WithAttrs and WithGroup lazily, because
// they run user code too.
type handler struct {
	queue   *queue                   // nil if records are discarded
	relay   *atomic.Pointer[handler] // see RelayTo; nil unless the root handler is from NewRelay
	warning *lastWarning
	fault   Fault    // see During
	parent  *handler // nil for the root handler
	derive  func(slog.Handler) slog.Handler
	user    slog.Handler // after New, accessed only by the queue's goroutine
}

// Enabled implements slog.Handler. The user's handler is consulted later, in emit.
func (h *handler) Enabled(_ context.Context, l slog.Level) bool {
	return h.queue != nil || l >= slog.LevelWarn || h.relayTarget() != nil
}

// relayTarget returns the handler that RelayTo has set, or nil.
func (h *handler) relayTarget() *handler {
	if h.relay == nil {
		return nil
	}
	return h.relay.Load()
}

// rebase returns a handler that adds the attributes and groups of h to those of base.
func (h *handler) rebase(base *handler) *handler {
	if h.parent == nil {
		return base
	}
	return h.parent.rebase(base).derived(h.derive)
}

// Handle implements slog.Handler.
func (h *handler) Handle(_ context.Context, r slog.Record) error {
	h.warning.record(h.fault, r)

	target := h
	if base := h.relayTarget(); base != nil {
		target = h.rebase(base)
	}
	if target.queue != nil {
		target.queue.add(line{target, r.Clone(), 0})
	}
	return nil
}

// WithAttrs implements slog.Handler.
func (h *handler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return h.derived(func(user slog.Handler) slog.Handler { return user.WithAttrs(attrs) })
}

// WithGroup implements slog.Handler.
func (h *handler) WithGroup(name string) slog.Handler {
	return h.derived(func(user slog.Handler) slog.Handler { return user.WithGroup(name) })
}

func (h *handler) derived(with func(slog.Handler) slog.Handler) *handler {
	return &handler{queue: h.queue, relay: h.relay, warning: h.warning, fault: h.fault, parent: h, derive: with}
}

// userHandler returns the user's handler with h's attributes and groups applied.
func (h *handler) userHandler() slog.Handler {
	if h.user == nil {
		h.user = h.derive(h.parent.userHandler())
	}
	return h.user
}

// line is a queued record.
type line struct {
	handler *handler
	record  slog.Record
	dropped int // number of records dropped just before this one
}

// queue holds pending records. Its goroutine starts on demand and exits when the queue is empty.
type queue struct {
	mu      sync.Mutex // guards the fields below; never held while calling the user's handler
	lines   []line
	dropped int      // records dropped since the last queued one
	last    *handler // the handler of the last dequeued record
	running bool
	empty   chan struct{} // closed when the queue drains; nil if there are no waiters
}

func (q *queue) add(l line) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.lines) >= maxQueued {
		q.dropped++
		return
	}
	l.dropped = q.dropped
	q.dropped = 0
	q.lines = append(q.lines, l)
	if !q.running {
		q.running = true
		go q.run()
	}
}

// drained returns a channel that is closed when the queue is empty.
func (q *queue) drained() <-chan struct{} {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.empty == nil {
		q.empty = make(chan struct{})
	}
	empty := q.empty
	if !q.running {
		close(empty)
		q.empty = nil
	}
	return empty
}

// run handles records until the queue is empty.
func (q *queue) run() {
	done := false
	defer func() {
		if !done { // the user's handler called runtime.Goexit
			go q.run()
		}
	}()
	for {
		l, ok := q.next()
		switch {
		case !ok:
			done = true
			return
		case l.dropped > 0:
			l.handler.emit(droppedRecord(l.dropped))
		default:
			q.handle(l)
		}
	}
}

// next dequeues a record. If records were dropped before it, next first returns only their count.
func (q *queue) next() (line, bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	switch {
	case len(q.lines) > 0:
		l := q.lines[0]
		q.last = l.handler
		if l.dropped > 0 {
			q.lines[0].dropped = 0
			return line{handler: l.handler, dropped: l.dropped}, true
		}
		q.lines[0] = line{}
		q.lines = q.lines[1:]
		return l, true
	case q.dropped > 0:
		l := line{handler: q.last, dropped: q.dropped}
		q.dropped = 0
		return l, true
	}
	q.lines = nil
	q.last = nil
	q.running = false
	if q.empty != nil {
		close(q.empty)
		q.empty = nil
	}
	return line{}, false
}

// handle emits a record, and counts it as dropped if the user's handler panics or calls Goexit.
func (q *queue) handle(l line) {
	handled := false
	defer func() {
		if !handled {
			q.mu.Lock()
			defer q.mu.Unlock()
			q.dropped++
		}
	}()
	handled = l.handler.emit(l.record)
}

// emit calls the user's handler and returns false if it panics. There is nowhere to report the
// handler's error, so it is ignored.
func (h *handler) emit(r slog.Record) (ok bool) {
	defer func() { _ = recover() }()
	ctx := context.Background()
	if user := h.userHandler(); user.Enabled(ctx, r.Level) {
		_ = user.Handle(ctx, r)
	}
	return true
}

func droppedRecord(n int) slog.Record {
	r := slog.NewRecord(time.Now(), slog.LevelWarn,
		"dropped log lines: handler is too slow or panicked", 0)
	r.Add("lines", n)
	return r
}
