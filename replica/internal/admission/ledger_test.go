package admission

import (
	"math/rand/v2"
	"testing"

	"github.com/understudy-rpc/understudy/internal/budget"
)

// A stream that Reclaim has ended frees its memory only when its goroutines next run. The test
// chooses that moment at random, while the other streams of a burst grow.
func TestOpenStreamsAreBoundedWhileEndedOnesFreeTheirMemory(t *testing.T) {
	const streams = 400
	const send = limit / 64
	for seed := range uint64(100) {
		random := rand.New(rand.NewPCG(seed, 0))
		l := NewLedger(budget.New(limit))
		a := l.AccountOf("noisy", 0, nil)
		open := 0 // the bytes of the streams that have not been ended
		var exits []func()
		for range streams {
			ended := false
			var unregister func()
			unregister = a.Hold(func() int {
				if !ended {
					ended = true
					open -= send
					exits = append(exits, unregister)
				}
				return send
			})
			open += send
			a.Streams.Add(send)
			if l.RecordGrowth(send) {
				l.Reclaim()
			}
			if open > limit {
				t.Fatalf("seed %d: the open streams hold %d bytes, and the limit is %d", seed, open, limit)
			}
			if random.IntN(30) == 0 {
				for _, exit := range exits {
					a.Streams.Add(-send)
					exit()
				}
				exits = nil
			}
		}
	}
}

func TestReclaimStopsOnceTheUserIsWithinItsShare(t *testing.T) {
	l := NewLedger(budget.New(limit))
	a := l.AccountOf("noisy", 0, nil)
	a.Streams.Add(limit)
	a.Hold(func() int {
		t.Error("Reclaim ended the older stream, which fits the share")
		return limit / 2
	})
	a.Hold(func() int {
		a.Streams.Add(-limit / 2) // the stream exits before it is measured
		return 0
	})
	l.Reclaim()
}

func TestNextUserDoesNotPayForMemoryThatWasFreedDuringReclaim(t *testing.T) {
	l := NewLedger(budget.New(limit))
	ada := l.AccountOf("ada", 0, nil)
	ada.Streams.Add(limit / 3)
	ada.Hold(func() int {
		t.Error("Reclaim ended a stream of the only user that still holds memory")
		return limit / 3
	})
	noisy := l.AccountOf("noisy", 0, nil)
	noisy.Streams.Add(limit)
	noisy.Hold(func() int {
		noisy.Streams.Add(-limit) // the stream exits before it is measured
		return 0
	})
	l.Reclaim()
}
