package tasks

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
	"github.com/understudy-rpc/understudy/replica/internal/timers"
)

// A modelTimer is what the model knows about the row of a task's timer.
type modelTimer struct {
	timers.Item
	owner   owner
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

// A modelCall holds a place until its function has returned and its timer is gone.
type modelCall struct {
	*Call
	timer       *modelTimer
	hasReturned bool
}

// A taskModel drives a Dispatcher, and derives from plain lists what it must do.
type taskModel struct {
	t      *testing.T
	random *rand.Rand
	d      *Dispatcher
	limit  int
	depth  int
	owners int

	nowUs      int64
	timers     map[string]*modelTimer // by key
	calls      []*modelCall           // those that hold a place
	unfinished []*modelCall           // those that await FinishCall, with or without a place
	line       []owner                // the owners with waiting timers, in the order of their turns
}

func TestTasksFollowTheModel(t *testing.T) {
	for seed := range uint64(200) {
		random := rand.New(rand.NewPCG(seed, 0))
		limit := 1 + random.IntN(12)
		depth := 1 + int(seed%3)
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			m := &taskModel{
				t: t, random: random, d: newDispatcherWithDepth(limit, depth), limit: limit, depth: depth,
				owners: 1 + random.IntN(8), timers: map[string]*modelTimer{},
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
			for len(m.timers)+len(m.calls)+len(m.unfinished) > 0 {
				for _, step := range []func(){m.advance, m.start, m.finishCall, m.markReturned, m.fire} {
					step()
					m.check()
				}
			}
			task := m.d.tasks[0]
			b := task.backlog
			inLines := b.firstAttempts.Len() + b.retries.Len()
			if left := len(task.calls) + len(b.takenBy) + b.byOwner.Len() + inLines; left > 0 {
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

func (m *taskModel) takenBy(o owner) (n int) {
	for _, c := range m.calls {
		if c.timer.owner == o {
			n++
		}
	}
	return n
}

func (m *taskModel) takenByName(o owner) int {
	return m.takenBy(owner{o.name, false}) + m.takenBy(owner{o.name, true})
}

func (m *taskModel) firstOf(o owner) *modelTimer {
	for _, timer := range m.inState(waiting) {
		if timer.owner == o {
			return timer
		}
	}
	return nil
}

// updateLine makes o join or leave the line. With toEnd, o also loses its turn.
func (m *taskModel) updateLine(o owner, toEnd bool) {
	isWaiting := m.firstOf(o) != nil
	if toEnd || !isWaiting {
		m.line = slices.DeleteFunc(m.line, func(other owner) bool { return other == o })
	}
	if isWaiting && !slices.Contains(m.line, o) {
		m.line = append(m.line, o)
	}
}

// forget removes a timer from the model, and frees the places that nothing holds any longer.
func (m *taskModel) forget(timer *modelTimer) {
	if timer != nil && timer.state != gone {
		timer.state = gone
		delete(m.timers, timer.Key)
		m.updateLine(timer.owner, false)
	}

	for i, c := range m.calls { // a step frees at most one
		if c.hasReturned && c.timer.state == gone {
			m.calls = slices.Delete(m.calls, i, i+1)
			m.updateLine(c.timer.owner, true)
			return
		}
	}
}

func (m *taskModel) randomKey() (ownerName, key string) {
	// "a", "a-" and "a--" sort differently as owners than their keys do.
	name := "a" + strings.Repeat("-", m.random.IntN(m.owners))
	ownerName = strings.Repeat("city/", m.depth-1) + name

	// A key without further segments is the name of its owner, even if it is shorter than the
	// depth.
	switch m.random.IntN(20) {
	case 0:
		return ownerName, ownerName
	case 1:
		return name, name
	}
	return ownerName, fmt.Sprint(ownerName, "/", m.random.IntN(10))
}

// set writes a timer, as a start, a failed attempt or the arrival of a slot does.
func (m *taskModel) set() {
	ownerName, key := m.randomKey()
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

	m.d.Apply(change)
	m.timers[key] = &modelTimer{Item: timers.NewItem(row, value), owner: owner{ownerName, value.GetAttempts() > 0}}
}

func (m *taskModel) delete() {
	if _, key := m.randomKey(); m.timers[key] != nil {
		m.d.Apply(deletion(m.timers[key].Row))
		m.forget(m.timers[key])
	}
}

func (m *taskModel) markWaiting(timer *modelTimer) {
	timer.state = waiting
	timer.sinceUs = min(timer.DueUs, m.nowUs)
	m.updateLine(timer.owner, false)
}

func (m *taskModel) hasten() {
	_, key := m.randomKey()
	timer := m.timers[key]
	if timer == nil {
		return
	}

	want := timer.state == sleeping
	if got := m.d.Hasten(timer.Row, m.nowUs); got != want {
		m.t.Fatalf("Hasten(%s) = %t in the state %d", key, got, timer.state)
	}
	if want {
		m.markWaiting(timer)
	}
}

func (m *taskModel) advance() {
	m.nowUs += m.random.Int64N(5)
	m.d.Advance(m.nowUs, math.MaxInt)
	for _, timer := range m.inState(sleeping) {
		if timer.DueUs <= m.nowUs {
			m.markWaiting(timer)
		}
	}
}

// next returns the timer that must start next, or nil if none may.
func (m *taskModel) next() *modelTimer {
	// A retry counts as three first attempts. Among equal owners, the lighter kind goes next.
	weight := map[bool]int{} // by isRetry
	for _, c := range m.calls {
		weight[c.timer.owner.isRetry]++
	}
	weight[true] *= 3

	line := slices.Clone(m.line)
	slices.SortStableFunc(line, func(a, b owner) int {
		byFirstPlace := min(m.takenByName(a), 1) - min(m.takenByName(b), 1)
		return cmp.Or(byFirstPlace, m.takenBy(a)-m.takenBy(b), weight[a.isRetry]-weight[b.isRetry])
	})

	for _, o := range line {
		leftByOthers := m.limit - (len(m.calls) - m.takenBy(o))
		isWithinShare := m.takenByName(o) == 0 || 4*(m.takenBy(o)+1) <= 3*leftByOthers
		if isWithinShare && len(m.calls) < m.limit {
			return m.firstOf(o)
		}
	}
	return nil
}

func (m *taskModel) start() {
	want := m.next()
	got := m.d.StartCall()
	if got == nil && want == nil {
		return
	}
	if got == nil || want == nil || got.Key != want.Key {
		m.t.Fatalf("started %+v, want %+v", got, want)
	}

	want.state = calling
	c := &modelCall{Call: got, timer: want}
	m.calls = append(m.calls, c)
	m.unfinished = append(m.unfinished, c)
	m.updateLine(want.owner, true)

	if m.limit > 1 && m.takenByName(want.owner) == m.limit {
		m.t.Fatalf("%s holds all %d places", want.owner.name, m.limit)
	}
}

func (m *taskModel) randomCall() *modelCall {
	if len(m.calls) == 0 {
		return nil
	}
	return m.calls[m.random.IntN(len(m.calls))]
}

func (m *taskModel) finishCall() {
	if len(m.unfinished) == 0 {
		return
	}
	i := m.random.IntN(len(m.unfinished))
	c := m.unfinished[i]
	m.unfinished = slices.Delete(m.unfinished, i, i+1)

	m.d.FinishCall(c.Call, new(tables.TaskOutcome))
	if c.timer.state == calling {
		c.timer.state = inLane
	}
	m.forget(nil)
}

func (m *taskModel) markReturned() {
	if c := m.randomCall(); c != nil && !c.hasReturned {
		c.hasReturned = true
		if hasFreed := m.d.MarkReturned(c.Call); hasFreed != (c.timer.state == gone) {
			m.t.Fatalf("MarkReturned(%s) = %t in the state %d", c.Key, hasFreed, c.timer.state)
		}
		m.forget(nil)
	}
}

// fire fires a timer. The dispatcher learns of its deletion before or after the end of the attempt.
func (m *taskModel) fire() {
	a := m.d.queue.Start()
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
		m.d.Apply(deletion(timer.Row))
		m.d.queue.Finish(a, timers.Done)
	} else {
		m.d.queue.Finish(a, timers.Done)
		m.d.Apply(deletion(timer.Row))
	}
	m.forget(timer)
}

// check compares what the dispatcher reports with the model.
func (m *taskModel) check() {
	if err := m.d.Valid(); err != nil {
		m.t.Fatal(err)
	}

	want := Status{Name: "task", Running: len(m.calls)}
	hasCalls := false
	for _, timer := range m.timers {
		if timer.owner.isRetry {
			want.Retrying++
		}
		if timer.state == sleeping && timer.owner.isRetry {
			due := time.UnixMicro(timers.NewItem(timer.Row, tables.DecodeTimer(timer.Value)).DueUs).UTC()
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

		if got := m.d.IsRunning(timer.Row); got != (timer.state == calling) {
			m.t.Fatalf("IsRunning(%s) = %t in the state %d", timer.Key, got, timer.state)
		}
	}

	if got := m.d.Status(m.nowUs)[0]; got != want || m.d.HasCalls() != hasCalls {
		m.t.Fatalf("got %+v and HasCalls %t, want %+v and %t", got, m.d.HasCalls(), want, hasCalls)
	}
	if m.d.queue.Oldest() != math.MaxInt64 {
		m.t.Fatal("a task counts as a late timer")
	}

	hasDue := len(m.inState(sleeping)) < len(m.timers)
	if m.d.HasDue() != hasDue || m.d.Counts().Pending != len(m.timers) {
		m.t.Fatalf("got HasDue %t and %+v, want %t and %d timers", m.d.HasDue(), m.d.Counts(), hasDue, len(m.timers))
	}
}
