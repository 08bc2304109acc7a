package timers

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A modelTimer is what the model knows about the row of a task's timer.
type modelTimer struct {
	Item
	root    root
	state   modelState
	sinceUs int64
}

type modelState int

const (
	sleeping modelState = iota
	waiting
	calling
	inLane
	gone
)

// A modelCall holds a place until its function has returned, it has finished, and its timer is
// gone.
type modelCall struct {
	*Call
	timer                    *modelTimer
	hasFinished, hasReturned bool
}

// A taskModel drives a Queue, and derives from plain lists what the queue must do.
type taskModel struct {
	t      *testing.T
	random *rand.Rand
	q      *Queue
	limit  int
	roots  int

	nowUs  int64
	timers map[string]*modelTimer // by key
	calls  []*modelCall
	line   []root // the roots with waiting timers, in the order of their turns
}

func TestTasksFollowTheModel(t *testing.T) {
	for seed := range uint64(200) {
		random := rand.New(rand.NewPCG(seed, 0))
		limit := 1 + random.IntN(12)
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			m := &taskModel{
				t: t, random: random, q: newTaskQueue(limit), limit: limit, roots: 1 + random.IntN(8),
				timers: map[string]*modelTimer{},
			}
			steps := []func(){
				m.set, m.set, m.set, m.delete, m.hasten, m.advance, m.advance, m.start, m.start, m.start,
				m.finishCall, m.markReturned, m.fire,
			}
			for range 400 {
				steps[random.IntN(len(steps))]()
				m.check()
			}

			// Every task ends, and leaves nothing behind.
			for len(m.timers)+len(m.calls) > 0 {
				for _, step := range []func(){m.advance, m.start, m.finishCall, m.markReturned, m.fire} {
					step()
					m.check()
				}
			}
			task := m.q.tasks[0]
			b := task.backlog
			inLines := b.firstAttempts.Len() + b.retries.Len()
			if left := len(task.calls) + len(b.takenBy) + b.byRoot.Len() + inLines + len(m.q.lanes); left > 0 {
				t.Errorf("%d entries remain", left)
			}
		})
	}
}

// inState returns the timers in a state, the earliest first.
func (m *taskModel) inState(state modelState) (found []*modelTimer) {
	for timer := range maps.Values(m.timers) {
		if timer.state == state {
			found = append(found, timer)
		}
	}
	slices.SortFunc(found, func(a, b *modelTimer) int {
		return cmp.Or(cmp.Compare(a.DueUs, b.DueUs), strings.Compare(a.Key, b.Key))
	})
	return found
}

func (m *taskModel) takenBy(r root) (n int) {
	for _, c := range m.calls {
		if c.timer.root == r {
			n++
		}
	}
	return n
}

func (m *taskModel) firstOf(r root) *modelTimer {
	for _, timer := range m.inState(waiting) {
		if timer.root == r {
			return timer
		}
	}
	return nil
}

// updateLine makes r join or leave the line. With toEnd, r also loses its turn.
func (m *taskModel) updateLine(r root, toEnd bool) {
	isWaiting := m.firstOf(r) != nil
	if toEnd || !isWaiting {
		m.line = slices.DeleteFunc(m.line, func(other root) bool { return other == r })
	}
	if isWaiting && !slices.Contains(m.line, r) {
		m.line = append(m.line, r)
	}
}

// forget removes a timer from the model, and frees the places that nothing holds any longer.
func (m *taskModel) forget(timer *modelTimer) {
	if timer != nil && timer.state != gone {
		timer.state = gone
		delete(m.timers, timer.Key)
		m.updateLine(timer.root, false)
	}

	for i, c := range m.calls { // a step frees at most one
		if c.hasReturned && c.hasFinished && c.timer.state == gone {
			m.calls = slices.Delete(m.calls, i, i+1)
			m.updateLine(c.timer.root, true)
			return
		}
	}
}

func (m *taskModel) randomKey() (rootName, key string) {
	// "a", "a-" and "a--" sort differently as roots than their keys do.
	rootName = "a" + strings.Repeat("-", m.random.IntN(m.roots))
	return rootName, fmt.Sprint(rootName, "/", m.random.IntN(10))
}

// set writes a timer, as a start, a failed attempt or the arrival of a slot does.
func (m *taskModel) set() {
	rootName, key := m.randomKey()
	value := &pb.Timer{
		SetUs: m.nowUs, DueUs: m.nowUs + m.random.Int64N(20), Attempts: m.random.Uint32N(2),
		Keys: [][]byte{[]byte(key)},
	}
	row := tables.Row{Table: tables.TimerTable("task"), Key: key, Value: tables.EncodeTimer(value)}
	change := tables.Change{Row: row}
	if old := m.timers[key]; old != nil {
		change.Old = old.Value
		m.forget(old)
	}

	m.q.Apply(change)
	m.timers[key] = &modelTimer{Item: newItem(row, value), root: root{rootName, value.GetAttempts() > 0}}
}

func (m *taskModel) delete() {
	if _, key := m.randomKey(); m.timers[key] != nil {
		m.q.Apply(deletion(m.timers[key].Row))
		m.forget(m.timers[key])
	}
}

func (m *taskModel) markWaiting(timer *modelTimer) {
	timer.state = waiting
	timer.sinceUs = min(timer.DueUs, m.nowUs)
	m.updateLine(timer.root, false)
}

func (m *taskModel) hasten() {
	_, key := m.randomKey()
	timer := m.timers[key]
	if timer == nil {
		return
	}

	want := timer.state == sleeping
	if got := m.q.Hasten(timer.Row, m.nowUs); got != want {
		m.t.Fatalf("Hasten(%s) = %t in the state %d", key, got, timer.state)
	}
	if want {
		m.markWaiting(timer)
	}
}

func (m *taskModel) advance() {
	m.nowUs += m.random.Int64N(5)
	m.q.Advance(m.nowUs, math.MaxInt)
	for _, timer := range m.inState(sleeping) {
		if timer.DueUs <= m.nowUs {
			m.markWaiting(timer)
		}
	}
}

// next returns the timer that must start next, or nil if none may.
func (m *taskModel) next() *modelTimer {
	// A retry counts as three first attempts. Among equal roots, the lighter kind goes next.
	weight := map[bool]int{} // by isRetry
	for _, c := range m.calls {
		weight[c.timer.root.isRetry]++
	}
	weight[true] *= 3

	line := slices.Clone(m.line)
	slices.SortStableFunc(line, func(a, b root) int {
		return cmp.Or(m.takenBy(a)-m.takenBy(b), weight[a.isRetry]-weight[b.isRetry])
	})

	for _, r := range line {
		leftByOthers := m.limit - (len(m.calls) - m.takenBy(r))
		isWithinShare := m.takenBy(r) == 0 || 4*(m.takenBy(r)+1) <= 3*leftByOthers
		if isWithinShare && len(m.calls) < m.limit {
			return m.firstOf(r)
		}
	}
	return nil
}

func (m *taskModel) start() {
	want := m.next()
	got := m.q.StartCall()
	if got == nil && want == nil {
		return
	}
	if got == nil || want == nil || got.Key != want.Key {
		m.t.Fatalf("started %+v, want %+v", got, want)
	}

	want.state = calling
	m.calls = append(m.calls, &modelCall{Call: got, timer: want})
	m.updateLine(want.root, true)
}

func (m *taskModel) randomCall() *modelCall {
	if len(m.calls) == 0 {
		return nil
	}
	return m.calls[m.random.IntN(len(m.calls))]
}

func (m *taskModel) finishCall() {
	c := m.randomCall()
	if c == nil || c.hasFinished {
		return
	}

	c.hasFinished = true
	m.q.FinishCall(c.Call, new(tables.TaskOutcome))
	if c.timer.state == calling {
		c.timer.state = inLane
	}
	m.forget(nil)
}

func (m *taskModel) markReturned() {
	if c := m.randomCall(); c != nil && !c.hasReturned {
		c.hasReturned = true
		m.q.MarkReturned(c.Call)
		m.forget(nil)
	}
}

// fire fires a timer. The queue learns of its deletion before or after the end of the attempt.
func (m *taskModel) fire() {
	a := m.q.Start()
	if hasReady := len(m.inState(inLane)) > 0; (a != nil) != hasReady {
		m.t.Fatalf("started %+v, with %d results", a, len(m.inState(inLane)))
	}
	if a == nil {
		return
	}

	timer := m.timers[a.Key]
	if timer == nil || timer.state != inLane || a.TaskOutcome() == nil {
		m.t.Fatalf("%s fires without a result", a.Key)
	}
	if m.random.IntN(2) == 0 {
		m.q.Apply(deletion(timer.Row))
		m.q.Finish(a, Done)
	} else {
		m.q.Finish(a, Done)
		m.q.Apply(deletion(timer.Row))
	}
	m.forget(timer)
}

// check compares what the queue reports with the model.
func (m *taskModel) check() {
	want := TaskStatus{Name: "task", Running: len(m.calls)}
	hasCalls := false
	for _, timer := range m.timers {
		if timer.root.isRetry {
			want.Retrying++
		}
		if timer.state == sleeping && timer.root.isRetry {
			due := time.UnixMicro(newItem(timer.Row, tables.DecodeTimer(timer.Value)).DueUs).UTC()
			if want.NextRetryAt.IsZero() || due.Before(want.NextRetryAt) {
				want.NextRetryAt = due
			}
		}
		if timer.state == waiting {
			want.Waiting++
		}
		if timer.state == waiting || timer.state == inLane {
			want.Lag = max(want.Lag, time.Duration(m.nowUs-timer.sinceUs)*time.Microsecond)
		}
		hasCalls = hasCalls || timer.state == calling || timer.state == inLane

		if got := m.q.IsRunning(timer.Row); got != (timer.state == calling) {
			m.t.Fatalf("IsRunning(%s) = %t in the state %d", timer.Key, got, timer.state)
		}
	}

	if got := m.q.Tasks(m.nowUs)[0]; got != want || m.q.HasCalls() != hasCalls {
		m.t.Fatalf("got %+v and HasCalls %t, want %+v and %t", got, m.q.HasCalls(), want, hasCalls)
	}
	if m.q.Oldest() != m.q.Next() {
		m.t.Fatal("a task counts as a late timer")
	}
}
