package greeterdemo

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"sort"
	"sync"

	"github.com/understudy-rpc/understudy/test/harness/demo"
)

// ledger records the greeting numbers that the callers received for each name. It is safe for
// concurrent use.
type ledger struct {
	mu       sync.Mutex // guards accounts
	accounts map[string]*account
}

// account holds the ledger's records for one name.
type account struct {
	Received numbers `json:"received"`
	// Repeated counts replies with a number that had already been received.
	Repeated int `json:"repeated,omitempty"`
	// Unknown has one entry per call with an unknown outcome: the highest number received before
	// the call started. If the call was executed, its number is higher.
	Unknown []uint64 `json:"unknown,omitempty"`
}

func newLedger() *ledger { return &ledger{accounts: map[string]*account{}} }

// begin returns the highest number received for name so far. Call it before each RPC.
func (l *ledger) begin(name string) (floor uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.account(name).Received.max()
}

// recordReply records a reply with greeting number n.
func (l *ledger) recordReply(name string, n uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if a := l.account(name); !a.Received.add(n) {
		a.Repeated++
	}
}

// recordUnknown records a failed call that may have been executed. floor is the result of begin.
func (l *ledger) recordUnknown(name string, floor uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	a := l.account(name)
	a.Unknown = append(a.Unknown, floor)
}

func (l *ledger) account(name string) *account {
	a := l.accounts[name]
	if a == nil {
		a = &account{}
		l.accounts[name] = a
	}
	return a
}

// copy returns a deep copy of the accounts.
func (l *ledger) copy() map[string]account {
	l.mu.Lock()
	defer l.mu.Unlock()
	accounts := make(map[string]account, len(l.accounts))
	for name, a := range l.accounts {
		accounts[name] = account{slices.Clone(a.Received), a.Repeated, slices.Clone(a.Unknown)}
	}
	return accounts
}

// verify checks the received greeting numbers against the replicas' final states. The final count
// of a name is the reference replica's or, without that state, the highest number received.
//
// A number received n times counts as n-1 duplicates. Each of the following counts as one loss:
//   - a received number above the final count, which means that an acknowledged call was undone;
//   - a number up to the final count that no caller received and no call with an unknown outcome
//     explains, which means that a reply was lost or a call was executed twice;
//   - a replica whose final count for a name differs from the reference's.
//
// A call with an unknown outcome, such as one that timed out, explains at most one missing number.
// That number must exceed all numbers received before the call started. There is no upper bound,
// because the call may have been executed at any later time. verify matches such calls to missing
// numbers so as to minimize the losses. A call known not to have been executed explains nothing.
func verify(accounts map[string]account, states map[string]map[string]uint64, reference string) demo.Verdict {
	var v demo.Verdict
	names := map[string]bool{}
	for name := range accounts {
		names[name] = true
	}
	for _, state := range states {
		for name := range state {
			names[name] = true
		}
	}
	final, known := states[reference]
	replicas := slices.Sorted(maps.Keys(states))
	for _, name := range slices.Sorted(maps.Keys(names)) {
		a := accounts[name]
		count := final[name]
		if !known {
			count = a.Received.max()
		}
		if a.Repeated > 0 {
			v.Duplicated += a.Repeated
			v.Addf("%s: %d duplicate greeting numbers", name, a.Repeated)
		}
		if n := a.Received.above(count); n > 0 {
			v.Lost += n
			v.Addf("%s: %d acknowledged greetings up to number %d were undone; %s has count %d",
				name, n, a.Received.max(), reference, count)
		}
		if n := a.Received.unaccounted(count, a.Unknown); n > 0 {
			v.Lost += n
			v.Addf("%s: %d of the greetings up to number %d reached no caller", name, n, count)
		}
		for _, replica := range replicas {
			if got := states[replica][name]; known && got != count {
				v.Lost++
				v.Addf("%s: replica %s has count %d, replica %s has %d", name, replica, got, reference, count)
			}
		}
	}
	return v
}

// numbers is a set of positive integers, stored as sorted, non-adjacent spans.
type numbers []span

// span is an inclusive range.
type span [2]uint64

// add inserts n, which must not be 0, and reports whether it was absent.
func (s *numbers) add(n uint64) bool {
	// Find the first span that contains, touches or follows n.
	i := sort.Search(len(*s), func(i int) bool { return (*s)[i][1] >= n-1 })
	if i == len(*s) {
		*s = append(*s, span{n, n})
		return true
	}
	at := &(*s)[i]
	switch {
	case at[0] <= n && n <= at[1]:
		return false
	case at[1]+1 == n:
		at[1] = n
		if i+1 < len(*s) && (*s)[i+1][0] == n+1 {
			at[1] = (*s)[i+1][1]
			*s = slices.Delete(*s, i+1, i+2)
		}
	case n+1 == at[0]:
		at[0] = n
	default:
		*s = slices.Insert(*s, i, span{n, n})
	}
	return true
}

// max returns the highest number, or 0 if the set is empty.
func (s numbers) max() uint64 {
	if len(s) == 0 {
		return 0
	}
	return s[len(s)-1][1]
}

// above counts the numbers above n.
func (s numbers) above(n uint64) int {
	count := 0
	for _, sp := range s {
		if sp[1] > n {
			count += int(sp[1] - max(sp[0]-1, n))
		}
	}
	return count
}

// missing returns the numbers in 1..last that are not in s.
func (s numbers) missing(last uint64) numbers {
	var m numbers
	next := uint64(1)
	for _, sp := range s {
		if sp[0] > last {
			break
		}
		if sp[0] > next {
			m = append(m, span{next, sp[0] - 1})
		}
		if sp[1] >= last {
			return m
		}
		next = sp[1] + 1
	}
	if next <= last {
		m = append(m, span{next, last})
	}
	return m
}

// unaccounted counts the missing numbers in 1..last that no call with an unknown outcome explains.
// floors has one element per such call: the highest number received before it started. The call can
// explain one number above its floor.
//
// Greedy matching in ascending order is optimal, because a floor below one missing number is also
// below all later ones.
func (s numbers) unaccounted(last uint64, floors []uint64) int {
	floors = slices.SortedFunc(slices.Values(floors), cmp.Compare[uint64])
	// calls counts the unknown calls that can still explain a number
	calls := uint64(0)
	lost := uint64(0)
	for _, gap := range s.missing(last) {
		for from, to := gap[0], uint64(0); to < gap[1]; from = to + 1 {
			for len(floors) > 0 && floors[0] < from {
				calls++
				floors = floors[1:]
			}
			to = gap[1] // the same calls can explain every number in from..to
			if len(floors) > 0 {
				to = min(to, floors[0])
			}
			taken := min(calls, to-from+1)
			calls -= taken
			lost += to - from + 1 - taken
		}
	}
	return int(min(lost, math.MaxInt))
}
