package collections

import (
	"cmp"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/slot"
)

// A row is a row of a table, or a timer.
type row struct {
	table int // timerTable for a timer
	key   string
	value value
	isDue bool // the row is a timer, or has a TTL
	due   int  // in seconds since the start
}

// timerTable sorts first, because a timer fires before a TTL with the same time.
const timerTable = -1

func compareRows(a, b row) int {
	return cmp.Or(cmp.Compare(a.table, b.table), cmp.Compare(a.key, b.key))
}

// model states what the documentation promises, in the simplest way.
type model struct {
	rows []row // sorted
	now  int   // in seconds since the start

	call call       // the running one
	code codes.Code // of its first invalid operation
}

// runCall runs c, and restores the rows if it fails.
func (m *model) runCall(tr *trace, c call) {
	before := slices.Clone(m.rows)
	m.call = c
	m.code = codes.OK
	tr.run(m, c.Ops, "")
	if c.Fails {
		m.code = cmp.Or(m.code, codes.Aborted)
	}
	if m.code != codes.OK {
		m.rows = before
	}
	tr.add("call returns %v", m.code)
}

// orderOverdue decides whether an overdue timer fires before the overdue TTL of the row that it
// reads. The timer holds its call's keys, and the TTL only that of its row, so both orders are
// right. isTimerFirst has the one that the tables have chosen, by key.
func (m *model) orderOverdue(isTimerFirst map[string]bool) {
	isOverdue := func(r row) bool { return r.isDue && r.due <= m.now }
	for i, timer := range m.rows {
		j, found := slices.BinarySearchFunc(m.rows, row{table: 0, key: timer.key}, compareRows)
		if timer.table != timerTable || !isOverdue(timer) || !found || !isOverdue(m.rows[j]) {
			continue
		}
		if isTimerFirst[timer.key] {
			m.rows[i].due = m.rows[j].due - 1
		} else {
			m.rows[j].due = timer.due - 1
		}
	}
}

// sleep advances the clock, fires timers and deletes expired rows.
func (m *model) sleep(tr *trace, seconds int) {
	m.call = call{}
	m.code = codes.OK
	end := m.now + seconds
	fired := map[string]trace{}
	for {
		due := slices.DeleteFunc(slices.Clone(m.rows), func(r row) bool { return !r.isDue || r.due > end })
		if len(due) == 0 {
			m.now = end
			tr.addTimers(fired)
			return
		}
		next := slices.MinFunc(due, func(a, b row) int { return cmp.Compare(a.due, b.due) })
		m.now = max(m.now, next.due)
		m.rows = slices.DeleteFunc(m.rows, func(r row) bool { return r == next })
		if next.table == timerTable {
			var own trace
			own.add("timer %q fires at %d", next.key, m.now)
			own.run(m, timerOps(next.key), "")
			fired[next.key] = own
		}
	}
}

func isBelow(key, above string) bool { return above == "" || strings.HasPrefix(key, above+"/") }

func (m *model) perform(o op) (v value, found bool) {
	isCovered := o.Key == m.call.Key || isBelow(o.Key, m.call.Key)
	if !isCovered || m.call.ReadOnly && o.Kind != get {
		m.code = codes.FailedPrecondition
	}
	if m.code != codes.OK {
		return value{}, false
	}
	r := row{table: o.Table, key: o.Key, value: o.Value}
	if o.Kind == setTimer || o.Kind == cancelTimer {
		r.table = timerTable
	}
	i, found := slices.BinarySearchFunc(m.rows, r, compareRows)
	var old row
	if found {
		old = m.rows[i]
	}
	switch o.Kind {
	case get:
		return old.value, found
	case putTTL, setTimer:
		r.isDue = true
		r.due = m.now + o.Seconds
	case putKeepTTL:
		r.isDue = old.isDue
		r.due = old.due
	}
	if found {
		m.rows = slices.Delete(m.rows, i, i+1)
	}
	if o.Kind != remove && o.Kind != cancelTimer {
		m.rows = slices.Insert(m.rows, i, r)
	}
	return value{}, false
}

// scan selects all rows first, so the loop does not observe its own writes.
func (m *model) scan(table int, q query, yield func(string, value) bool) {
	var selected []row
	for _, r := range m.rows {
		if r.table == table && q.selects(r) {
			selected = append(selected, r)
		}
	}
	slices.SortFunc(selected, func(a, b row) int { return q.compare(q.sortKey(a), q.sortKey(b)) })
	if q.Reverse {
		slices.Reverse(selected)
	}
	for _, r := range selected {
		if m.code != codes.OK || !yield(r.key, r.value) {
			return
		}
	}
}

func (m *model) totals(table int, key string) map[string]understudy.Total {
	byName := map[string]understudy.Total{}
	m.scan(table, query{Key: key, Indexed: true, Computed: true}, func(_ string, v value) bool {
		t := byName[v.Name]
		byName[v.Name] = understudy.Total{Count: t.Count + 1, Sum: t.Sum + int64(v.Number)}
		return true
	})
	return byName
}

// sortKey returns the parts by which q sorts r. The last is the row key.
func (q query) sortKey(r row) []any {
	if q.Indexed {
		return []any{r.value.Name, r.value.Number, r.key}
	}
	return []any{r.key}
}

// compare compares as many parts of a sort key as b has.
func (q query) compare(a, b []any) (c int) {
	for i, part := range b {
		switch part := part.(type) {
		case int32:
			c = cmp.Or(c, cmp.Compare(part, a[i].(int32))) // descending
		case string:
			if !q.Indexed && q.Key == "" {
				c = cmp.Or(c, cmp.Compare(slot.Of(a[i].(string)), slot.Of(part)))
			}
			c = cmp.Or(c, cmp.Compare(a[i].(string), part))
		}
	}
	return c
}

func (q query) selects(r row) bool {
	if q.Computed && !isInViews(r.value) {
		return false
	}
	key := q.sortKey(r)
	// isBeyond reports whether r is after a bound for the sign 1, or before it for -1.
	isBeyond := func(values []any, sign int) bool {
		bound := slices.Concat(q.Equal, values)
		switch {
		case len(values) == 0:
			return true
		case len(bound) == len(key) && bound[len(bound)-1] == "": // an empty row key includes all rows
			return q.compare(key, bound[:len(bound)-1])*sign >= 0
		}
		return q.compare(key, bound)*sign > 0
	}
	return isBelow(r.key, q.Key) && q.compare(key, q.Equal) == 0 && isBeyond(q.After, 1) && isBeyond(q.Before, -1)
}
