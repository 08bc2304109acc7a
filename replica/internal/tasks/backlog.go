package tasks

import (
	"cmp"
	"math"
	"strings"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/replica/internal/timers"
)

// maxLimit exceeds what any process can run, and keeps a share from overflowing.
const maxLimit = math.MaxInt32 / 4

// A backlog holds the due timers of one task until they get one of its places, and shares those
// among the roots. The root with the fewest places goes next, unless it holds three quarters of
// what the others leave. A receiver that hangs thus cannot take the last places. Among equal roots,
// the retries get a quarter of the places, and the first attempts the rest.
//
// Each timer may have a root of its own, and format.TimerOverhead must cover its memory. So a root
// that holds no place is only a position in byRoot.
//
// Hung tasks that each have their own root, or that share one with all tasks, still delay the
// others until each has had its first attempt.
type backlog struct {
	limit          int
	taken          int // the sum of takenBy
	takenByRetries int // a part of taken
	takenBy        map[root]int

	byRoot timers.Tree[*waiter] // all timers, by their roots and then by their times
	byAge  timers.Tree[*waiter] // all timers

	// The two lines have the first timer of each root; see goesBefore.
	firstAttempts, retries timers.Tree[*waiter]
	turns                  uint64 // the last turn that a root has drawn
}

// A root names the timers whose keys have the same first segment, such as a tenant's. Retries are
// apart, because the tasks of a receiver that hangs need not have a segment of their own. Their
// retries would then fill all places.
type root struct {
	name    string
	isRetry bool
}

// A waiter is a timer in a backlog.
type waiter struct {
	key     string
	value   []byte
	dueUs   int64 // of its timers.Item
	sinceUs int64 // when it began to wait; before dueUs if it was hastened
	isRetry bool

	// These describe its root, and are valid only while it is in a line.
	taken int32
	turn  uint64
}

func newWaiter(item timers.Item) *waiter {
	isRetry := tables.DecodeTimer(item.Value).GetAttempts() > 0
	return &waiter{key: item.Key, value: item.Value, dueUs: item.DueUs, isRetry: isRetry}
}

func (w *waiter) root() root { return root{slot.Root(w.key), w.isRetry} }

// goesBefore prefers the root with fewer places. Equal roots take turns.
func (w *waiter) goesBefore(other *waiter) bool {
	if w.taken != other.taken {
		return w.taken < other.taken
	}
	return w.turn < other.turn
}

func (w *waiter) isBeforeByRoot(other *waiter) bool {
	if w.isRetry != other.isRetry {
		return other.isRetry
	}
	if order := strings.Compare(slot.Root(w.key), slot.Root(other.key)); order != 0 {
		return order < 0
	}
	return cmp.Or(cmp.Compare(w.dueUs, other.dueUs), strings.Compare(w.key, other.key)) < 0
}

func (w *waiter) isOlder(other *waiter) bool {
	return cmp.Or(cmp.Compare(w.sinceUs, other.sinceUs), strings.Compare(w.key, other.key)) < 0
}

func newBacklog(limit int) *backlog {
	return &backlog{
		limit:   min(limit, maxLimit),
		takenBy: map[root]int{},
		byRoot:  timers.NewTree((*waiter).isBeforeByRoot),
		byAge:   timers.NewTree((*waiter).isOlder),

		firstAttempts: timers.NewTree((*waiter).goesBefore),
		retries:       timers.NewTree((*waiter).goesBefore),
	}
}

func (b *backlog) lineOf(r root) timers.Tree[*waiter] {
	if r.isRetry {
		return b.retries
	}
	return b.firstAttempts
}

// first returns the timer that gets the next place, or nil if b is empty.
func (b *backlog) first() *waiter {
	attempt, hasAttempt := b.firstAttempts.Min()
	retry, hasRetry := b.retries.Min()
	if !hasAttempt || !hasRetry {
		return cmp.Or(attempt, retry)
	}

	// If each task has a root of its own, all roots are equal. By turns alone, retries that hang
	// would then fill all places. If retries always went last, a steady load would starve them.
	order := cmp.Or(
		cmp.Compare(retry.taken, attempt.taken),
		cmp.Compare(4*b.takenByRetries, b.taken),
		cmp.Compare(retry.turn, attempt.turn),
	)
	if order < 0 {
		return retry
	}
	return attempt
}

// add adds a timer that has been waiting since sinceUs.
func (b *backlog) add(item timers.Item, sinceUs int64) {
	w := newWaiter(item)
	w.sinceUs = sinceUs
	b.changeRoot(w.root(), func() {
		b.byRoot.Set(w)
		b.byAge.Set(w)
	})
}

// remove removes a timer, if b has it.
func (b *backlog) remove(item timers.Item) {
	if w, ok := b.byRoot.Get(newWaiter(item)); ok {
		b.changeRoot(w.root(), func() { b.forget(w) })
	}
}

func (b *backlog) forget(w *waiter) {
	b.byRoot.Delete(w)
	b.byAge.Delete(w)
}

// mayStart reports whether the first timer may take a place. If it may not, no other may, because
// its root has the fewest.
func (b *backlog) mayStart() bool {
	first := b.first()
	if first == nil || b.taken >= b.limit {
		return false
	}
	takenByOthers := b.taken - int(first.taken)
	return b.isFirstWithin(b.limit - takenByOthers)
}

// isFirstWithin reports whether there is a first timer, and its root holds less than its share of
// the given places. As in admission.Usage.Share, that is three quarters of them.
func (b *backlog) isFirstWithin(places int) bool {
	first := b.first()
	return first != nil && int(first.taken) < max(places*3/4, 1)
}

// takeFirst removes the first timer, which must exist, and gives its root a place.
func (b *backlog) takeFirst() *waiter {
	w := b.first()
	b.changeRoot(w.root(), func() {
		b.forget(w)
		b.addPlaces(w.root(), 1)
	})
	return w
}

// release frees a place of r.
func (b *backlog) release(r root) {
	b.changeRoot(r, func() { b.addPlaces(r, -1) })
}

func (b *backlog) addPlaces(r root, delta int) {
	b.taken += delta
	if r.isRetry {
		b.takenByRetries += delta
	}

	b.takenBy[r] += delta
	if b.takenBy[r] == 0 {
		delete(b.takenBy, r)
	}
}

// changeRoot calls change, which may change the timers or the places of r, and updates its line.
func (b *backlog) changeRoot(r root, change func()) {
	before := b.firstOf(r)
	if before != nil {
		b.lineOf(r).Delete(before)
	}

	change()

	first := b.firstOf(r)
	if first == nil {
		return
	}

	// A root goes to the end of the line whenever it takes or frees a place. Otherwise it keeps its
	// turn, or a root that keeps adding timers would never reach the front.
	taken := int32(b.takenBy[r])
	if before != nil && before.taken == taken {
		first.turn = before.turn
	} else {
		b.turns++
		first.turn = b.turns
	}
	first.taken = taken
	b.lineOf(r).Set(first)
}

// firstOf returns the earliest timer of r, or nil if it has none.
func (b *backlog) firstOf(r root) (first *waiter) {
	b.byRoot.Ascend(&waiter{key: r.name, isRetry: r.isRetry, dueUs: math.MinInt64}, func(w *waiter) bool {
		if w.root() == r {
			first = w
		}
		return false
	})
	return first
}

// oldest returns the time since which the oldest timer has waited, or MaxInt64 if there is none.
func (b *backlog) oldest() (sinceUs int64) {
	if w, ok := b.byAge.Min(); ok {
		return w.sinceUs
	}
	return math.MaxInt64
}
