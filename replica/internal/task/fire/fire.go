// Package fire fires the group's timers at the primary.
//
// A timer is a row. [Task.Run] follows the changes of those rows, and keeps them in a queue by due
// time (package timers). Due timers with the same keys form a lane, and fire in order. Each lane
// has a goroutine, so a timer that waits delays no other key. To fire a timer, its lane proposes a
// Wake command. Package executor runs the turn of that command on every replica.
//
// A scheduler holds the queue and the lanes of one epoch under one mutex. It never calls the member
// while it holds that mutex.
package fire

import (
	"bytes"
	"log/slog"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/timers"
)

// Task fires a replica's timers whenever it is the primary. The zero value is ready to use, and it
// is safe for concurrent use.
type Task struct {
	running atomic.Pointer[scheduler] // nil between epochs
}

// Run fires the timers until the epoch of pr ends. spawn runs a function in a new goroutine.
func (t *Task) Run(pr *member.Primary, spawn func(func())) {
	s := &scheduler{
		pr:     pr,
		spawn:  spawn,
		feed:   pr.Member().Executor.Rows().Follow(tables.IsTimerTable),
		freed:  make(chan struct{}, 1),
		pacing: make(chan struct{}, 1),
		queue:  timers.NewQueue(),
		lanes:  map[string][]timers.Item{},
	}
	defer s.feed.Close()
	t.running.Store(s)
	defer t.running.CompareAndSwap(s, nil) // a later epoch may have begun
	for s.awaitDue() {
		s.startDue()
	}
}

// Status converts to replica.TimerStatus, which documents the fields.
type Status struct {
	Pending, Dead int
	Lag           time.Duration
}

// Status describes the timers. It is zero unless this replica is the primary.
func (t *Task) Status() Status {
	s := t.running.Load()
	if s == nil || s.pr.Ctx.Err() != nil {
		return Status{}
	}
	return s.status()
}

// scheduler fires the timers during one epoch.
type scheduler struct {
	pr    *member.Primary
	spawn func(func())
	feed  *tables.Feed
	freed chan struct{} // capacity 1; signalled when a lane has ended

	pacing chan struct{} // a semaphore, so that an acknowledgement wakes only one lane

	mu    sync.Mutex // guards the fields below; the member may hold its own, in ProposeTurn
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

func (s *scheduler) status() Status {
	now := s.pr.Member().ObserveTime().UnixMicro()
	s.mu.Lock()
	defer s.mu.Unlock()
	oldest := min(now, s.queue.Next())
	for _, lane := range s.lanes {
		if len(lane) > 0 {
			oldest = min(oldest, lane[0].DueUs)
		}
	}
	return Status{s.queue.Pending, s.queue.Dead, time.UnixMicro(now).Sub(time.UnixMicro(oldest))}
}

// awaitDue waits until a timer is due. It returns false if the epoch has ended.
func (s *scheduler) awaitDue() bool {
	m := s.pr.Member()
	for retry := true; s.pr.Ctx.Err() == nil; retry = false {
		var due <-chan time.Time
		if at := s.update(); at < math.MaxInt64 {
			now := m.Now()
			wait := m.UntilTick() // the group's time can step
			switch {
			case at <= now && !retry:
				return true
			case at <= now: // startDue could not start it
				wait = member.RetryInterval / 2
			case at-now < wait.Microseconds():
				wait = time.Duration(at-now) * time.Microsecond
			}
			due = time.After(wait)
		}
		select {
		case <-due:
		case <-s.freed:
		case <-s.feed.Ready():
		case <-s.pr.Ctx.Done():
		}
	}
	return false
}

// update applies the changes of the rows to the queue, and returns when its first timer is due.
func (s *scheduler) update() (dueUs int64) {
	for change := range s.feed.Take() {
		s.mu.Lock()
		s.queue.Apply(change)
		s.mu.Unlock()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.queue.Next()
}

// startDue starts the timers that are due. It does not wait for them.
func (s *scheduler) startDue() {
	if s.pr.CheckWritable() != nil { // each lane would fail
		return
	}
	now := s.pr.Member().Now()
	s.mu.Lock()
	defer s.mu.Unlock()
	for n := 0; n < maxLanes && len(s.lanes) < maxLanes; n++ { // the next call starts the rest
		item, ok := s.queue.Pop(now)
		if !ok {
			return
		}
		key := string(bytes.Join(tables.DecodeTimer(item.Value).GetKeys(), []byte{0}))
		lane, running := s.lanes[key]
		s.lanes[key] = append(lane, item)
		if !running {
			s.spawn(func() { s.runLane(key, item) })
		}
	}
}

// runLane fires the timers of a lane. If one cannot be ordered now, it returns them to the queue.
func (s *scheduler) runLane(key string, item timers.Item) {
	for more := true; more; {
		done := s.fire(item.Row)
		if !done && s.pr.Ctx.Err() == nil {
			time.Sleep(member.RetryInterval / 2)
		}
		item, more = s.advance(key, done)
	}
	select {
	case s.freed <- struct{}{}:
	default:
	}
}

// advance returns the next timer of a lane, or removes the lane and returns false.
func (s *scheduler) advance(key string, done bool) (next timers.Item, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	lane := s.lanes[key]
	if done && len(lane) > 1 {
		s.lanes[key] = lane[1:]
		return lane[1], true
	}
	delete(s.lanes, key)
	if !done {
		for _, item := range lane {
			s.queue.Return(item)
		}
	}
	return next, false
}

// fire executes a timer, unless its row has changed or left the group. In both cases the feed
// reports whatever replaces it. fire returns false if it must be called again.
func (s *scheduler) fire(row tables.Row) (done bool) {
	m := s.pr.Member()
	rows := m.Executor.Rows()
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
	if mustWait() || s.awaitWritable() != nil {
		return false
	}
	err := s.pr.ProposeTurn(turn, func(k orderstate.OrderNum) bool {
		done = !mustWait()
		if !done || !rows.IsCurrent(row) {
			return false
		}
		s.countEntry(k)
		return true
	})
	return err == nil && done
}

// countEntry adds wake entry k to the current wakeWindow.
func (s *scheduler) countEntry(k orderstate.OrderNum) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ordered++
	if s.ordered%wakeWindow == 0 {
		s.previous = s.current
		s.current = k
	}
}

// awaitWritable waits until the previous wakeWindow is stable and the primary may write.
func (s *scheduler) awaitWritable() error {
	s.pacing <- struct{}{}
	defer func() { <-s.pacing }()
	s.mu.Lock()
	previous := s.previous
	s.mu.Unlock()
	if previous != 0 {
		if err := s.pr.AwaitStable(s.pr.Ctx, previous); err != nil {
			return err
		}
	}
	return s.pr.AwaitWritable(s.pr.Ctx)
}
