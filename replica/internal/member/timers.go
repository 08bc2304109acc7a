package member

import (
	"bytes"
	"log/slog"
	"math"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/timers"
)

// Timers fires the group's timers at the primary of one epoch. Timers with the same keys form a
// lane and fire in order. Each lane has a goroutine, so a timer that waits delays no other key.
type Timers struct {
	pr    *Primary
	spawn func(func())
	feed  *tables.Feed
	freed chan struct{} // capacity 1; signalled when a lane has ended

	pacing chan struct{} // a semaphore, so that an acknowledgement wakes only one lane

	mu    sync.Mutex // guards the fields below; the member's mutex may be held
	queue *timers.Queue
	lanes map[string][]timers.Item // the due timers that have not ended, by their keys

	ordered           int                 // the number of wake entries
	previous, current orderstate.OrderNum // the last entries of the two latest full windows
}

const (
	// maxLanes bounds the goroutines, and the turns of timers that wait for side effects.
	maxLanes = 2000
	// wakeWindow is the number of wake entries after which the primary waits until the previous
	// window is stable. No client limits their rate, and every later reply waits for them.
	wakeWindow = 128
)

// NewTimers returns the Timers for this epoch, which the caller must close. spawn runs a function
// in a new goroutine.
func (pr *Primary) NewTimers(spawn func(func())) *Timers {
	t := &Timers{pr: pr, spawn: spawn, feed: pr.m.Executor.Rows().Follow(tables.IsTimerTable),
		freed: make(chan struct{}, 1), pacing: make(chan struct{}, 1), queue: timers.NewQueue(),
		lanes: map[string][]timers.Item{}}
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	pr.timers = t
	return t
}

// Close stops following the timers.
func (t *Timers) Close() { t.feed.Close() }

// TimerStatus converts to replica.TimerStatus, which documents the fields.
type TimerStatus struct {
	Pending, Dead int
	Lag           time.Duration
}

// status requires the member's mutex. t may be nil.
func (t *Timers) status() TimerStatus {
	if t == nil {
		return TimerStatus{}
	}
	now := t.pr.m.readTime().UnixMicro()
	t.mu.Lock()
	defer t.mu.Unlock()
	oldest := min(now, t.queue.Next())
	for _, lane := range t.lanes {
		if len(lane) > 0 {
			oldest = min(oldest, lane[0].DueUs)
		}
	}
	return TimerStatus{t.queue.Pending, t.queue.Dead, time.UnixMicro(now).Sub(time.UnixMicro(oldest))}
}

// Await waits until a timer is due. It returns false if the epoch has ended.
func (t *Timers) Await() bool {
	m := t.pr.m
	for retry := true; t.pr.Ctx.Err() == nil; retry = false {
		var due <-chan time.Time
		if at := t.update(); at < math.MaxInt64 {
			now := m.Now()
			wait := m.UntilTick() // the group's time can step
			switch {
			case at <= now && !retry:
				return true
			case at <= now: // Fire could not start it
				wait = RetryInterval / 2
			case at-now < wait.Microseconds():
				wait = time.Duration(at-now) * time.Microsecond
			}
			due = time.After(wait)
		}
		select {
		case <-due:
		case <-t.freed:
		case <-t.feed.Ready():
		case <-t.pr.Ctx.Done():
		}
	}
	return false
}

// update applies the changes of the rows to the queue, and returns when its first timer is due.
func (t *Timers) update() (dueUs int64) {
	for change := range t.feed.Take() {
		t.mu.Lock()
		t.queue.Apply(change)
		t.mu.Unlock()
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.queue.Next()
}

// Fire starts the timers that are due. It does not wait for them.
func (t *Timers) Fire() {
	if t.pr.CheckWritable() != nil { // each lane would fail
		return
	}
	now := t.pr.m.Now()
	t.mu.Lock()
	defer t.mu.Unlock()
	for n := 0; n < maxLanes && len(t.lanes) < maxLanes; n++ { // the next call starts the rest
		item, ok := t.queue.Pop(now)
		if !ok {
			return
		}
		key := string(bytes.Join(tables.DecodeTimer(item.Value).GetKeys(), []byte{0}))
		lane, running := t.lanes[key]
		if t.lanes[key] = append(lane, item); !running {
			t.spawn(func() { t.runLane(key, item) })
		}
	}
}

// runLane fires the timers of a lane. If one cannot be ordered now, it returns them to the queue.
func (t *Timers) runLane(key string, item timers.Item) {
	for more := true; more; {
		done := t.fire(item.Row)
		if !done && t.pr.Ctx.Err() == nil {
			time.Sleep(RetryInterval / 2)
		}
		item, more = t.advance(key, done)
	}
	signal(t.freed)
}

// advance returns the next timer of a lane, or removes the lane and returns false.
func (t *Timers) advance(key string, done bool) (next timers.Item, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	lane := t.lanes[key]
	if done && len(lane) > 1 {
		t.lanes[key] = lane[1:]
		return lane[1], true
	}
	if delete(t.lanes, key); !done {
		for _, item := range lane {
			t.queue.Return(item)
		}
	}
	return next, false
}

// fire executes a timer, unless its row has changed or left the group. In both cases the feed
// reports whatever replaces it. fire returns false if it must be called again.
func (t *Timers) fire(row tables.Row) (done bool) {
	pr, m, rows := t.pr, t.pr.m, t.pr.m.Executor.Rows()
	turn := m.Executor.NewTimerTurn(&pb.Wake{Keys: tables.DecodeTimer(row.Value).GetKeys(), Table: row.Table,
		Key: []byte(row.Key)})
	if !turn.HasHandler() {
		m.Log.RateLimited(m.Clock(), slog.LevelError, "this release cannot fire a pending timer; keeping the timer",
			"table", row.Table, "key", row.Key)
		return true
	}
	// The scan of a timer with the empty key would fail while slots are moving or suspended.
	mustWait := func() bool {
		owned := rows.Owned()
		return row.Table == tables.GroupTimers && owned != nil && owned.Unsettled
	}
	if mustWait() || t.awaitWritable() != nil {
		return false
	}
	err := pr.ProposeTurn(turn, func(k orderstate.OrderNum) bool {
		done = !mustWait()
		if !done || !rows.IsCurrent(row) {
			return false
		}
		t.countEntry(k)
		return true
	})
	return err == nil && done
}

// countEntry adds wake entry k to the current wakeWindow.
func (t *Timers) countEntry(k orderstate.OrderNum) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.ordered++
	if t.ordered%wakeWindow == 0 {
		t.previous = t.current
		t.current = k
	}
}

// awaitWritable waits until the previous wakeWindow is stable and the primary may write.
func (t *Timers) awaitWritable() error {
	t.pacing <- struct{}{}
	defer func() { <-t.pacing }()
	t.mu.Lock()
	previous := t.previous
	t.mu.Unlock()
	if previous != 0 {
		if err := t.pr.AwaitStable(t.pr.Ctx, previous); err != nil {
			return err
		}
	}
	return t.pr.AwaitWritable(t.pr.Ctx)
}
