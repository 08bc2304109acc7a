package locks

import (
	"cmp"
	"iter"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// A Request is one call's claim on a set of keys. It must not be copied or modified while it waits
// or holds its keys. It may be reused afterwards.
type Request struct {
	Method string
	Keys   []string // distinct; empty means all keys
	Call   *Call    // nil unless the request is a client's, and has to wait
	// Ordered marks a call that is already in the log. It precedes all other waiters, and it counts
	// towards its method's limit without being subject to it.
	Ordered bool
	// Preferred lets Table.Start issue a token even if none is free, as long as preferred requests
	// hold less than half of the processors' capacity. Otherwise the request waits in order of
	// arrival, whatever the Policy. The caller must limit the number of such requests.
	Preferred bool

	state     state
	arrival   time.Duration // since the creation of the table
	rank      time.Duration // arrival plus penalty; lower ranks go first
	number    uint64        // breaks ties in order of arrival
	hasPermit bool          // counted in its method's limit
	withdraws bool          // it belongs to a Backoff, and stops waiting after a timeout
	isDelayed bool          // counted in the delays of its keys
	granted   func()        // called when the wait ends
	err       error         // set before that if the request is shed
	line      *line         // nil unless it waits in one
	place     *admission.Waiter[*Request]
	brief     bool // see Table.Start
	token     Token
}

type state int

const (
	idle state = iota
	awaitingPermit
	awaitingKeys
	awaitingStart
	holding
)

var everything = []string{""}

// keys returns the keys that r claims. The empty key covers all others.
func (r *Request) keys() []string {
	if len(r.Keys) == 0 {
		return everything
	}
	return r.Keys
}

// Conflicts reports whether a key of one request covers a key of the other.
func (r *Request) Conflicts(other *Request) bool {
	return slices.ContainsFunc(r.keys(), func(a string) bool {
		return slices.ContainsFunc(other.keys(), func(b string) bool { return slot.Covers(a, b) || slot.Covers(b, a) })
	})
}

// path iterates over the keys that cover key, from the empty one down to key itself.
func path(key string) iter.Seq[string] {
	return func(yield func(string) bool) {
		for i := range len(key) + 1 {
			if (i == 0 || i == len(key) || key[i] == '/') && !yield(key[:i]) {
				return
			}
		}
	}
}

func compareRank(a, b *Request) int {
	return cmp.Or(cmp.Compare(a.rank, b.rank), cmp.Compare(a.number, b.number))
}

// queue is a list of waiters, sorted by rank. It may have a waiter several times.
type queue []*Request

func (q *queue) insert(r *Request) {
	i, _ := slices.BinarySearchFunc(*q, r, compareRank)
	*q = slices.Insert(*q, i, r)
}

func (q *queue) remove(r *Request) {
	if len(*q) > 1 && (*q)[0] == r { // the usual case takes constant time
		(*q)[0] = nil
		*q = (*q)[1:]
		return
	}
	i, _ := slices.BinarySearchFunc(*q, r, compareRank)
	*q = slices.Delete(*q, i, i+1)
}

// precedes reports whether a waiter in q ranks before r.
func (q queue) precedes(r *Request) bool { return len(q) > 0 && compareRank(q[0], r) < 0 }

// before returns the waiters that rank before r.
func (q queue) before(r *Request) queue {
	i, _ := slices.BinarySearchFunc(q, r, compareRank)
	return q[:i]
}
