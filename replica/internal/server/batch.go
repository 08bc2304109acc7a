package server

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/replica/internal/work"
)

const (
	// maxBatch limits the calls whose replies are held back together.
	maxBatch = 32
	// stallInterval is how often a batch is checked for progress. A call that blocks unexpectedly
	// delays the others by at most two intervals.
	stallInterval = time.Millisecond
	// goodRun is the number of batched calls that outweigh a stall. Occasional stalls usually mean
	// that the operating system has preempted the thread.
	goodRun = 8 * maxBatch
	// Batches are suspended after a shorter run. The suspension doubles each time, because a stream
	// that mixes fast and blocking calls would stall again and again.
	minSuspension, maxSuspension = 4 * stallInterval, time.Second
	// minFastCalls is the number of concurrent calls that must be fast before a batch is tried. Slow
	// ones are ignored: under load, any call can wait long for a processor or a mutex.
	minFastCalls = 24
)

// task is a multiplexed call.
type task interface {
	// serve returns how long other calls delayed the call. It may block or call runtime.Goexit.
	serve() (waited time.Duration)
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
	speed     work.Predictor // of the batched calls
	fastCalls atomic.Int64   // concurrent calls since batches were last suspended

	mu         sync.Mutex // guards the fields below and the batches; acquired before the corker's lock
	queue      []task     // empty if current is nil
	current    *batch
	served     int           // batched calls since the last stall or suspension
	retryAt    time.Time     // no batch starts earlier
	suspension time.Duration // the length of the last one; 0 after a good run
}

// batch is one goroutine's claim on the head of the queue.
type batch struct {
	started int // number of calls
	checked int // started at the previous check
	timer   *time.Timer
}

func newBatchRunner(out corker) *batchRunner { return &batchRunner{out: out} }

// close releases the idle goroutines. Calls that were added are still served.
func (r *batchRunner) close() { r.workers.Close() }

// add starts or queues calls. It does not block.
func (r *batchRunner) add(calls []task) {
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
	if len(r.queue) > 1 && r.fastCalls.Load() >= minFastCalls && !time.Now().Before(r.retryAt) {
		b := new(batch)
		r.current = b
		r.out.Cork()
		b.timer = time.AfterFunc(stallInterval, func() { r.check(b) })
		r.workers.Go(func() { r.run(b) })
		return
	}
	for _, t := range r.queue {
		r.workers.Go(func() {
			began := time.Now()
			waited := t.serve() // a batch would have avoided the contention
			if time.Since(began)-waited <= work.SlowTask {
				r.fastCalls.Add(1)
			}
		})
	}
	r.queue = nil
}

func (r *batchRunner) run(b *batch) {
	began, previous := time.Now(), time.Duration(0)
	for t := r.next(b); t != nil; t = r.next(b) {
		t.serve()
		now := time.Since(began)
		r.speed.Observe(now - previous)
		previous = now
	}
}

// next dequeues a call for b, or returns nil when b has ended.
func (r *batchRunner) next(b *batch) task {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.current != b {
		return nil
	}
	slow := r.speed.IsSlow()
	if slow {
		r.suspend()
	}
	if slow || len(r.queue) == 0 || b.started == maxBatch {
		r.end()
		return nil
	}
	t := r.queue[0]
	r.queue[0], r.queue = nil, r.queue[1:]
	b.started++
	if r.served++; r.served == goodRun {
		r.suspension = 0
	}
	return t
}

// check ends b if it has started no call since the previous check.
func (r *batchRunner) check(b *batch) {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case r.current != b:
	case b.started > b.checked:
		b.checked = b.started
		b.timer.Reset(stallInterval)
	default:
		if r.served < goodRun {
			r.suspend()
		}
		r.served = 0
		r.end()
	}
}

// suspend makes calls run concurrently for a while. The caller must hold r.mu.
func (r *batchRunner) suspend() {
	r.suspension = min(max(2*r.suspension, minSuspension), maxSuspension)
	r.retryAt, r.served = time.Now().Add(r.suspension), 0
	r.fastCalls.Store(0)
	r.speed.Reset()
}

// end sends the output of the current batch and passes the queue on. The caller must hold r.mu.
func (r *batchRunner) end() {
	r.current.timer.Stop()
	r.current = nil
	r.out.Uncork()
	r.startNext()
}
