package member

import (
	"strings"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// Timers fires the group's replicated timers at the primary. Timers with the same keys form a lane
// and fire in order. Each lane has a goroutine, so a timer that waits delays no other key.
type Timers struct {
	pr    *Primary
	spawn func(func())

	mu    sync.Mutex             // guards lanes
	lanes map[string][]*pb.Timer // the claimed timers that have not started, by their keys
}

// maxLanes bounds the goroutines. It leaves room beside the lanes that wait for parked turns.
const maxLanes = 2 * executor.MaxOpenTurns

// NewTimers returns the Timers for this epoch. spawn runs a function in a new goroutine.
func (pr *Primary) NewTimers(spawn func(func())) *Timers {
	return &Timers{pr: pr, spawn: spawn, lanes: map[string][]*pb.Timer{}}
}

// Fire starts the expired timers. It does not wait for them.
func (t *Timers) Fire() {
	m := t.pr.m
	m.mu.Lock()
	now, ready := t.pr.now(), t.pr.serving && !t.pr.Backups.belowFloor()
	m.mu.Unlock()
	t.mu.Lock()
	defer t.mu.Unlock()
	for n := 0; ready && n < maxLanes && len(t.lanes) < maxLanes; n++ { // the lanes claim the rest
		timer := m.Executor.Timers().Claim(now)
		if timer == nil {
			return
		}
		key := strings.Join(m.Executor.NewTimerTurn(timer).Keys(), "\x00")
		lane, running := t.lanes[key]
		if t.lanes[key] = append(lane, timer); !running {
			t.spawn(func() { t.runLane(key) })
		}
	}
}

// Await waits until a timer may be due. It returns false if the epoch has ended.
func (t *Timers) Await() bool {
	m := t.pr.m
	var due <-chan time.Time
	if at, ok := m.Executor.Timers().Next(); ok {
		m.mu.Lock()
		now := t.pr.now()
		m.mu.Unlock()
		wait := m.UntilTick() // the group's time can step
		if at <= now {        // Fire could not start it
			wait = RetryInterval / 2
		} else if at-now < wait.Microseconds() {
			wait = time.Duration(at-now) * time.Microsecond
		}
		due = time.After(wait)
	}
	select {
	case <-due:
	case <-m.Executor.Timers().Added():
	case <-t.pr.Ctx.Done():
	}
	return t.pr.Ctx.Err() == nil
}

func (t *Timers) runLane(key string) {
	for timer := t.next(key); timer != nil; timer = t.next(key) {
		if !t.mayOrder() || t.fire(timer) != nil {
			t.release(key, timer)
			return
		}
	}
	t.Fire() // the handlers may have set timers that are already due
}

// next dequeues the first timer of a lane, or removes the lane and returns nil.
func (t *Timers) next(key string) *pb.Timer {
	t.mu.Lock()
	defer t.mu.Unlock()
	lane := t.lanes[key]
	if len(lane) == 0 {
		delete(t.lanes, key)
		return nil
	}
	t.lanes[key] = lane[1:]
	return lane[0]
}

// release removes a lane whose current timer could not be ordered. A later Fire retries its timers.
func (t *Timers) release(key string, current *pb.Timer) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, timer := range append(t.lanes[key], current) {
		t.pr.m.Executor.Timers().Release(timer)
	}
	delete(t.lanes, key)
}

func (t *Timers) fire(timer *pb.Timer) error {
	pr := t.pr
	turn := pr.m.Executor.NewTimerTurn(timer)
	defer turn.Unlock()
	if err := turn.Lock(pr.Ctx, pr.Ctx); err != nil {
		return err
	}
	return pr.runTurn(pr.Ctx, turn, func(at int64) (orderstate.OrderInfo, bool) {
		if !turn.CanFire() {
			return orderstate.OrderInfo{}, false
		}
		o, ch := pr.state.OrderTimer(pr.m.Executor.Timers().SeqNum(timer), at)
		return o, ch.Push
	})
}

// mayOrder waits for log space and reports whether the group accepts writes, as for a call.
func (t *Timers) mayOrder() bool {
	m := t.pr.m
	m.mu.Lock()
	defer m.mu.Unlock()
	return t.pr.awaitLogSpace(m.ctx, 0) == nil && !t.pr.Backups.belowFloor()
}
