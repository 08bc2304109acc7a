package nested

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/tables"
)

// The model is a list of all calls, oldest first, and the lane of each that has left the arrivals.
func TestQueueAgreesWithAList(t *testing.T) {
	const target = "callee"
	for seed := range uint64(10) {
		random := rand.New(rand.NewPCG(seed, 0))
		o := outbox{queues: map[string]*queue{}, byKey: map[string]*message{}}
		var calls []*message
		lanes := map[*message]laneID{}
		isArrival := func(m *message) bool {
			_, isSorted := lanes[m]
			return !isSorted
		}

		for step := range 1000 {
			key := strconv.Itoa(random.IntN(200))
			hasKey := func(m *message) bool { return m.Key == key }
			id := laneID{slot: random.IntN(4)}

			switch n := random.IntN(10); {
			case n < 4 || step == 0:
				m := &message{Row: tables.Row{Key: key}, target: target}
				o.add(m)
				calls = append(slices.DeleteFunc(calls, hasKey), m)
			case n < 6:
				o.remove(o.get(key))
				calls = slices.DeleteFunc(calls, hasKey)
			default:
				// The first arrival is sorted, or a sorted call is redirected.
				m := o.get(key)
				if m == nil || isArrival(m) {
					m = o.queues[target].arrivals.first()
				}
				if m != nil {
					o.queues[target].move(m, id)
					lanes[m] = id
				}
			}

			if err := o.valid(); err != nil {
				t.Fatalf("seed %d, step %d: %v", seed, step, err)
			}
			q := o.queues[target]
			var wantArrivals []*message
			want := map[laneID][]*message{}
			for _, m := range calls {
				if isArrival(m) {
					wantArrivals = append(wantArrivals, m)
				} else {
					want[lanes[m]] = append(want[lanes[m]], m)
				}
			}

			agrees := slices.Equal(slices.Collect(q.arrivals.all), wantArrivals) && len(q.lanes) == len(want)
			for id, l := range q.lanes {
				agrees = agrees && slices.Equal(slices.Collect(l.all), want[id])
			}
			if !agrees {
				t.Fatalf("seed %d, step %d: the queue differs from its model", seed, step)
			}
		}
	}
}

func TestAgeCountsAnOldCallThatHasArrivedLate(t *testing.T) {
	now := time.UnixMicro(10)
	q := newQueue()
	q.add(&message{number: 1, postedAt: 9})
	q.add(&message{number: 2, postedAt: 3})
	if got, want := q.age(now), 7*time.Microsecond; got != want {
		t.Errorf("age = %v, want %v", got, want)
	}
}

// The model is a list of all waiting lanes, which it sorts and searches for each pop.
func TestLinesAgreeWithAList(t *testing.T) {
	type waiter struct {
		id laneID
		place
	}
	for seed := range uint64(10) {
		random := rand.New(rand.NewPCG(seed, 0))
		var ls lines
		var model []waiter
		for step, head := range random.Perm(1000) {
			w := waiter{laneID{slot: random.IntN(20)}, place{strconv.Itoa(random.IntN(3)), uint64(head)}}
			isSameLane := func(other waiter) bool { return other.id == w.id }

			switch random.IntN(4) {
			case 0:
				ls.leave(w.id)
				model = slices.DeleteFunc(model, isSameLane)
			case 1:
				slices.SortFunc(model, func(a, b waiter) int { return cmp.Compare(a.head, b.head) })
				i := slices.IndexFunc(model, func(other waiter) bool { return other.group == w.group })
				var want waiter
				if i >= 0 {
					want = model[i]
					model = slices.Delete(model, i, i+1)
				}
				if id, head, ok := ls.pop(w.group); id != want.id || head != want.head || ok != (i >= 0) {
					t.Fatalf("seed %d, step %d: pop = %v, %d, %v, want %+v", seed, step, id, head, ok, want)
				}
			default:
				ls.join(w.id, w.place)
				model = append(slices.DeleteFunc(model, isSameLane), w)
			}

			if err := ls.valid(); err != nil {
				t.Fatalf("seed %d, step %d: %v", seed, step, err)
			}
		}
	}
}
