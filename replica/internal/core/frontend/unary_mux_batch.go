package frontend

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/replica/internal/work"
)

const (
	// maxBatch limits the calls whose replies are held back together.
	maxBatch = 128
	// stallInterval is how often a batch is checked for progress. A call that blocks unexpectedly
	// delays the others by at most two intervals.
	stallInterval = time.Millisecond
	// maxChecks limits how long a batch that makes progress holds back its replies.
	maxChecks = 3
	// minTimedOutCalls is how many calls a batch must have started at that limit. With fewer, they
	// are slow on average, and the batch counts as stalled.
	minTimedOutCalls = int(maxChecks * stallInterval / work.SlowJob)
	// goodRun is the number of batched calls that outweigh a stall. Occasional stalls usually mean
	// that the operating system has preempted the thread.
	goodRun = 256
	// stallBackoff is how long calls run concurrently after a shorter run. A stream that mixes fast
	// and blocking calls would otherwise stall again and again.
	stallBackoff = 50 * stallInterval
	// minFastCalls is how many concurrent calls must be fast before a batch is tried. Slow
	// ones are ignored: under load, any call can wait long for a processor or a mutex.
	minFastCalls = 24
)

// batchedCall is a multiplexed call.
type batchedCall interface {
	// serve returns how long other calls delayed the call. It may block or call runtime.Goexit.
	serve() (waited time.Duration)
	// slack returns how long a replyHold may delay the reply, once serve has returned waited.
	slack(waited time.Duration, now time.Time) time.Duration
}

// corker holds back a stream's output between Cork and Uncork.
type corker interface {
	Cork()
	Uncork()
}

// batchRunner serves the calls of one stream. While calls are fast, one goroutine serves them in
// batches: they do not contend for locks, and their order entries and replies are sealed, sent and
// acknowledged together. Otherwise each call gets a goroutine.
type batchRunner struct {
	out       corker
	workers   work.Pool
	fastCalls atomic.Int64 // concurrent calls since the last backoff
	hold      replyHold    // for concurrent calls

	mu      sync.Mutex    // guards the fields below and the batches; acquired before the corker's lock
	queue   []batchedCall // empty if current is nil
	current *batch
	served  int       // calls of the batches since the last stall
	retryAt time.Time // no batch starts earlier
}

// batch is one goroutine's claim on the head of the queue.
type batch struct {
	started int // number of calls
	checked int // started at the previous check
	checks  int
	timer   *time.Timer
}

func newBatchRunner(out corker) *batchRunner {
	return &batchRunner{out: out, hold: replyHold{out: out}}
}

// close frees the idle goroutines. Calls that were added are still served.
func (r *batchRunner) close() { r.workers.Close() }

// add starts or queues calls. It does not block. While a batch is running (r.current), its
// goroutine takes the calls from the queue.
func (r *batchRunner) add(calls []batchedCall) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.current != nil {
		r.queue = append(r.queue, calls...)
		return
	}
	r.queue = calls
	r.startNext()
}

// startNext starts the queued calls. The caller must hold r.mu, and no batch may be running.
func (r *batchRunner) startNext() {
	// In a batch one slow call delays the others, so start one only if recent calls were fast, and
	// the backoff after a stall is over.
	if len(r.queue) > 1 && r.fastCalls.Load() >= minFastCalls && !time.Now().Before(r.retryAt) {
		b := new(batch)
		r.current = b
		r.out.Cork()
		b.timer = time.AfterFunc(stallInterval, func() { r.check(b) })
		r.workers.Go(func() { r.run(b) })
		return
	}

	// Give each call a goroutine, and count the fast ones to learn when to try a batch.
	for _, t := range r.queue {
		r.workers.Go(func() {
			began := time.Now()
			waited := t.serve() // a batch would have avoided the contention
			now := time.Now()
			if now.Sub(began)-waited <= work.SlowJob {
				r.fastCalls.Add(1)
			}
			r.hold.observe(t.slack(waited, now), now)
		})
	}
	r.queue = nil
}

func (r *batchRunner) run(b *batch) {
	for t := r.next(b); t != nil; t = r.next(b) {
		t.serve()
	}
}

// next dequeues a call for b, or returns nil when b has ended. b is no longer r.current if check
// has ended it for being slow. A batch holds back its replies, so maxBatch limits their delay.
func (r *batchRunner) next(b *batch) batchedCall {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.current != b {
		return nil
	}
	if len(r.queue) == 0 || b.started == maxBatch {
		r.served += b.started
		r.end()
		return nil
	}
	t := r.queue[0]
	r.queue[0] = nil
	r.queue = r.queue[1:]
	b.started++
	return t
}

// check is the periodic timer of a batch, in which one goroutine serves multiplexed calls one after
// another, and holds back their replies to send them together. A slow call delays all the others,
// so check ends b if it has started no call since the previous check, or takes too long overall.
// Ending it sends the replies, and passes the queued calls to other goroutines.
func (r *batchRunner) check(b *batch) {
	r.mu.Lock()
	defer r.mu.Unlock()
	b.checks++
	hasProgressed := b.started > b.checked
	switch {
	case r.current != b: // it ended while the timer was firing
	case hasProgressed && b.checks < maxChecks:
		b.checked = b.started
		b.timer.Reset(stallInterval)
	case hasProgressed && b.started >= minTimedOutCalls:
		// The time is up, but the batch has served many calls, so they are fast. Do not count that
		// as a stall, which could turn batching off just when the load is highest.
		r.served += b.started
		r.end()
	default:
		// The batch has stalled. r.served counts the calls since the previous stall. If they are
		// few, stalls are frequent, so give each call its own goroutine for a while.
		if r.served < goodRun {
			r.retryAt = time.Now().Add(stallBackoff)
			r.fastCalls.Store(0)
		}
		r.served = 0
		r.end()
	}
}

// end sends the output of the current batch and passes the queue on. The caller must hold r.mu.
func (r *batchRunner) end() {
	r.current.timer.Stop()
	r.current = nil
	r.out.Uncork()
	r.startNext()
}
