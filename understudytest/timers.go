package understudytest

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/tidwall/btree"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
)

// maxTimerChain limits how often timers may set further ones without the clock advancing.
const maxTimerChain = 10_000

// FireTimers advances the clock of a context from [Context] by d. On the way it fires each timer at
// its time, including those that the handlers set, and deletes the rows whose TTL ends. A handler
// has the keys of the call that set its timer.
//
// It stops at the first error of a handler and returns it. The handler is rolled back, and its
// timer stays due, so the next FireTimers runs it again. FireTimers also fails if handlers set a
// timer that is already due 10,000 times in a row.
func FireTimers(ctx context.Context, d time.Duration) error {
	u := ctx.Value(unitKey{}).(*unit)
	endUs := u.nowUs.Load() + max(d, 0).Microseconds()
	for chain := 0; ; chain++ {
		u.use(nil)
		timers, dueUs := u.timers.next(endUs)
		switch {
		case len(timers) == 0:
			u.nowUs.Store(endUs)
			u.runStreams()
			return nil
		case dueUs > u.nowUs.Load():
			u.nowUs.Store(dueUs)
			chain = 0
		case chain == maxTimerChain:
			name, key := tables.TimerOf(timers[0].Table, timers[0].Key)
			return fmt.Errorf("understudytest: timer %q of key %q keeps the clock from advancing; "+
				"set it to a time after understudy.Now", name, key)
		}
		for _, r := range timers {
			if err := u.fire(r); err != nil {
				return err
			}
		}
	}
}

// fire fires a timer, unless it has been replaced or canceled.
func (u *unit) fire(r tables.Row) error {
	var keys []string
	for _, key := range tables.DecodeTimer(r.Value).GetKeys() {
		keys = append(keys, string(key))
	}
	name, key := tables.TimerOf(r.Table, r.Key)
	begin := func() *tables.Tx { return u.db.Begin(keys) }
	return u.run(r.Table, begin, func(env *turn.Turn) error {
		if !u.db.IsCurrent(r) {
			return nil
		}
		env.Tx.TakeTimer(r.Table, r.Key)
		if name == "" {
			return nil
		}
		return u.db.Catalog().Timers[name](withCallers(env.Context(), []*unit{u}), key)
	})
}

// timerQueue holds the pending timers of a unit test by their time. It is safe for concurrent use.
type timerQueue struct {
	feed *tables.Feed

	mu    sync.Mutex
	byDue btree.Map[int64, map[timerID][]byte] // the values of the timers' rows
}

type timerID struct{ table, key string }

// next returns the earliest timers and their common time, or none if that is after endUs.
func (q *timerQueue) next(endUs int64) (next []tables.Row, dueUs int64) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for change := range q.feed.Take() {
		q.apply(change)
	}
	dueUs, timers, _ := q.byDue.Min()
	if dueUs > endUs {
		return nil, 0
	}
	for id, value := range timers {
		next = append(next, tables.Row{Table: id.table, Key: id.key, Value: value})
	}
	slices.SortFunc(next, tables.CompareRows)
	return next, dueUs
}

func (q *timerQueue) apply(change tables.Change) {
	id := timerID{change.Table, change.Key}
	if old := tables.DecodeTimer(change.Old); old != nil {
		timers, _ := q.byDue.Get(old.DueUs)
		delete(timers, id)
		if len(timers) == 0 {
			q.byDue.Delete(old.DueUs)
		}
	}
	if timer := tables.DecodeTimer(change.Value); timer != nil {
		timers, ok := q.byDue.Get(timer.DueUs)
		if !ok {
			timers = map[timerID][]byte{}
			q.byDue.Set(timer.DueUs, timers)
		}
		timers[id] = change.Value
	}
}
