// Package timers decides which timer fires next, and what becomes of one that has failed. The
// timers themselves are rows; see package tables.
package timers

import (
	"math"
	"time"

	"github.com/tidwall/btree"

	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// The schedule on which a timer is retried. All replicas need the same values.
const (
	minDelay    = time.Second
	maxDelay    = time.Hour
	maxAttempts = 20
	quotaDelay  = 10 * time.Second
)

// Fail updates a timer whose handler has failed at nowUs. It keeps only the status code, because
// the text of an error may differ between releases.
func Fail(t *pb.Timer, code uint32, nowUs int64, mayRetry bool) {
	delay := min(minDelay<<min(t.GetAttempts(), maxAttempts), maxDelay)
	t.Attempts = t.GetAttempts() + 1
	t.Code = code
	t.DueUs = nowUs
	t.Dead = !mayRetry || t.GetAttempts() >= maxAttempts
	if !t.GetDead() {
		t.DueUs += delay.Microseconds()
	}
}

// Postpone updates a timer that the state quota has refused at nowUs. That uses no attempt.
func Postpone(t *pb.Timer, nowUs int64) { t.DueUs = nowUs + quotaDelay.Microseconds() }

// An Item is the row of a pending timer.
type Item struct {
	DueUs int64
	tables.Row
}

// Queue is a primary's index of the timers that it has yet to fire. An item may be outdated, so the
// primary must compare it with the row while it holds the timer's keys. A Queue is not safe for
// concurrent use.
type Queue struct {
	Pending, Dead int // the numbers of rows, including those that Pop has returned

	items *btree.BTreeG[Item]
}

// NewQueue returns an empty queue.
func NewQueue() *Queue {
	less := func(a, b Item) bool {
		return a.DueUs < b.DueUs || a.DueUs == b.DueUs && tables.CompareRows(a.Row, b.Row) < 0
	}
	return &Queue{items: btree.NewBTreeGOptions(less, btree.Options{NoLocks: true})}
}

// Apply records the change of a row.
func (q *Queue) Apply(c tables.Change) {
	if old := tables.DecodeTimer(c.Old); old.GetDead() {
		q.Dead--
	} else if old != nil {
		q.Pending--
		q.items.Delete(Item{old.GetDueUs(), c.Row})
	}
	if t := tables.DecodeTimer(c.Value); t.GetDead() {
		q.Dead++
	} else if t != nil {
		q.Pending++
		q.items.Set(Item{t.GetDueUs(), c.Row})
	}
}

// Next returns when the earliest item is due, or MaxInt64 if there is none.
func (q *Queue) Next() (dueUs int64) {
	if first, ok := q.items.Min(); ok {
		return first.DueUs
	}
	return math.MaxInt64
}

// Pop removes and returns the earliest item, if it is due at nowUs.
func (q *Queue) Pop(nowUs int64) (_ Item, ok bool) {
	if q.Next() > nowUs {
		return Item{}, false
	}
	return q.items.PopMin()
}

// Return undoes Pop. It keeps the item of a newer row that is due at the same time.
func (q *Queue) Return(item Item) {
	if _, ok := q.items.Get(item); !ok {
		q.items.Set(item)
	}
}
