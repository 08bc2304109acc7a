package tasks

import (
	"cmp"
	"math"
	"strings"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/replica/internal/timers"
)

// maxLimit exceeds what any process can run, and keeps a share from overflowing.
const maxLimit = math.MaxInt32 / 4

// A backlog holds the due timers of one task until they get one of its places, and shares those
// among the owners. The owner with the fewest places goes next, unless it holds three quarters of
// what the others leave, rounded down. The last place is thus only for a name that holds none, so a
// receiver that hangs cannot take it. Among equal owners, the retries get a quarter of the places,
// and the first attempts the rest.
//
// Each timer may have an owner of its own, and format.TimerOverhead must cover its memory. So an
// owner that holds no place is only a position in byOwner.
//
// Hung tasks that each have their own owner, or that share one with all tasks, still delay the
// others until each has had its first attempt.
type backlog struct {
	limit          int
	depth          int // the number of segments in the name of an owner
	taken          int // the sum of takenBy
	takenByRetries int // a part of taken
	takenBy        map[owner]int

	byOwner timers.Tree[*waiter] // all timers, by their owners and then by their times
	byAge   timers.Tree[*waiter] // all timers

	// The two lines have the first timer of each owner; see goesBefore.
	firstAttempts, retries timers.Tree[*waiter]
	turns                  uint64 // the last turn that an owner has drawn
}

// An owner has the timers whose first segments are its name, such as "acme" or "oslo/bakery". Its
// retries count as another owner, because the tasks of a receiver that hangs need not have a name
// of their own. Their retries would then fill all places.
type owner struct {
	name    string
	isRetry bool
}

// sibling returns the other owner with the name of o.
func (o owner) sibling() owner { return owner{o.name, !o.isRetry} }

// A waiter is a timer in a backlog.
type waiter struct {
	key     string
	nameLen int // the name of its owner is key[:nameLen]
	value   []byte
	dueUs   int64 // of its timers.Item
	sinceUs int64 // when it began to wait; before dueUs if it was hastened
	isRetry bool

	// These describe its owner, and are valid only while it is in a line.
	nameHasPlace bool // the owner or its sibling holds one
	taken        int32
	turn         uint64
}

func (b *backlog) newWaiter(item timers.Item) *waiter {
	isRetry := tables.DecodeTimer(item.Value).GetAttempts() > 0
	nameLen := len(tables.FirstSegments(item.Key, b.depth))
	return &waiter{key: item.Key, nameLen: nameLen, value: item.Value, dueUs: item.DueUs, isRetry: isRetry}
}

func (w *waiter) ownerName() string { return w.key[:w.nameLen] }

func (w *waiter) owner() owner { return owner{w.ownerName(), w.isRetry} }

// goesBefore prefers the owner with fewer places. Equal owners take turns.
func (w *waiter) goesBefore(other *waiter) bool {
	return cmp.Or(cmp.Compare(w.rank(), other.rank()), cmp.Compare(w.turn, other.turn)) < 0
}

// rank orders the owners by their places, after those whose names hold none. Only those may take
// the last place, so they must not wait behind the retries of a name that holds all the others.
func (w *waiter) rank() int32 {
	if !w.nameHasPlace {
		return -1
	}
	return w.taken
}

func (w *waiter) isBeforeByOwner(other *waiter) bool {
	if w.isRetry != other.isRetry {
		return other.isRetry
	}
	if order := strings.Compare(w.ownerName(), other.ownerName()); order != 0 {
		return order < 0
	}
	return cmp.Or(cmp.Compare(w.dueUs, other.dueUs), strings.Compare(w.key, other.key)) < 0
}

func (w *waiter) isOlder(other *waiter) bool {
	return cmp.Or(cmp.Compare(w.sinceUs, other.sinceUs), strings.Compare(w.key, other.key)) < 0
}

func newBacklog(limit, depth int) *backlog {
	return &backlog{
		limit:   min(limit, maxLimit),
		depth:   depth,
		takenBy: map[owner]int{},
		byOwner: timers.NewTree((*waiter).isBeforeByOwner),
		byAge:   timers.NewTree((*waiter).isOlder),

		firstAttempts: timers.NewTree((*waiter).goesBefore),
		retries:       timers.NewTree((*waiter).goesBefore),
	}
}

func (b *backlog) lineOf(o owner) timers.Tree[*waiter] {
	if o.isRetry {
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

	// If each task has an owner of its own, all owners are equal. By turns alone, retries that hang
	// would then fill all places. If retries always went last, a steady load would starve them.
	order := cmp.Or(
		cmp.Compare(retry.rank(), attempt.rank()),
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
	w := b.newWaiter(item)
	w.sinceUs = sinceUs
	b.changeOwner(w.owner(), func() {
		b.byOwner.Set(w)
		b.byAge.Set(w)
	})
}

// remove removes a timer, if b has it.
func (b *backlog) remove(item timers.Item) {
	if w, ok := b.byOwner.Get(b.newWaiter(item)); ok {
		b.changeOwner(w.owner(), func() { b.forget(w) })
	}
}

func (b *backlog) forget(w *waiter) {
	b.byOwner.Delete(w)
	b.byAge.Delete(w)
}

// mayStart reports whether the first timer may take a place. If it may not, no other may, because
// its owner has the lowest rank.
func (b *backlog) mayStart() bool {
	first := b.first()
	if first == nil || b.taken >= b.limit {
		return false
	}

	// The minimum of one place is for each name. If its retries had a minimum too, a receiver that
	// hangs would hold all places at a limit of 2 or 4.
	takenByOthers := b.taken - int(first.taken)
	isWithinShare := int(first.taken) < shareOf(b.limit-takenByOthers)
	return isWithinShare || !first.nameHasPlace
}

// shareOf returns how many of the given places one owner may hold. As in admission.Usage.Share,
// that is three quarters of them.
func shareOf(places int) int { return places * 3 / 4 }

// mayStartAlone reports whether there is a first timer, and it could take a place if no other owner
// held one.
func (b *backlog) mayStartAlone() bool {
	first := b.first()
	return first != nil && int(first.taken) < max(shareOf(b.limit), 1)
}

func (b *backlog) nameHasPlace(o owner) bool { return b.takenBy[o]+b.takenBy[o.sibling()] > 0 }

// takeFirst removes the first timer, which must exist, and gives its owner a place.
func (b *backlog) takeFirst() *waiter {
	w := b.first()
	b.changeOwner(w.owner(), func() {
		b.forget(w)
		b.addPlaces(w.owner(), 1)
	})
	return w
}

// release frees a place of o.
func (b *backlog) release(o owner) {
	b.changeOwner(o, func() { b.addPlaces(o, -1) })
}

func (b *backlog) addPlaces(o owner, delta int) {
	b.taken += delta
	if o.isRetry {
		b.takenByRetries += delta
	}

	b.takenBy[o] += delta
	if b.takenBy[o] == 0 {
		delete(b.takenBy, o)
	}
}

// changeOwner calls change, which may change the timers or the places of o, and updates the
// lines. The rank of the sibling depends on those places too.
func (b *backlog) changeOwner(o owner, change func()) {
	first := b.leaveLine(o)
	firstOfSibling := b.leaveLine(o.sibling())

	change()

	b.joinLine(o, first)
	b.joinLine(o.sibling(), firstOfSibling)
}

// leaveLine takes o out of its line, and returns the timer that stood there, or nil.
func (b *backlog) leaveLine(o owner) *waiter {
	first := b.firstOf(o)
	if first != nil {
		b.lineOf(o).Delete(first)
	}
	return first
}

// joinLine puts the first timer of o, if it has one, into its line. before is the result of
// leaveLine.
func (b *backlog) joinLine(o owner, before *waiter) {
	first := b.firstOf(o)
	if first == nil {
		return
	}

	// An owner goes to the end of the line whenever it takes or frees a place. Otherwise it keeps
	// its turn, or an owner that keeps adding timers would never reach the front.
	taken := int32(b.takenBy[o])
	if before != nil && before.taken == taken {
		first.turn = before.turn
	} else {
		b.turns++
		first.turn = b.turns
	}
	first.taken = taken
	first.nameHasPlace = b.nameHasPlace(o)
	b.lineOf(o).Set(first)
}

// firstOf returns the earliest timer of o, or nil if it has none.
func (b *backlog) firstOf(o owner) (first *waiter) {
	start := &waiter{key: o.name, nameLen: len(o.name), isRetry: o.isRetry, dueUs: math.MinInt64}
	b.byOwner.Ascend(start, func(w *waiter) bool {
		if w.owner() == o {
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
