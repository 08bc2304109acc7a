package client

import (
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
)

func TestRoutedCallsOfASlotTakeTurnsEvenIfTheirLaneIsUnknown(t *testing.T) {
	for seed := range uint64(20) {
		synctest.Test(t, func(t *testing.T) {
			const slots = 4
			random := rand.New(rand.NewPCG(seed, 0))
			cl := New(t.Context(), logs.New(nil), clock.System(), nil)

			var mu sync.Mutex
			var posted, executed [slots]int
			for range 100 {
				slot := random.IntN(slots)
				number := posted[slot]
				failsEarly := random.IntN(10) == 0
				if !failsEarly {
					posted[slot]++
				}
				latency := time.Duration(random.IntN(10)) * time.Millisecond

				o := &OneWay{Routed: true, Lane: slot}
				if random.IntN(5) == 0 {
					o.Lane = -1
					o.Exclusive = true
				}
				o.Send = func() {
					defer cl.Finish(o, nil)
					if failsEarly {
						return
					}
					cl.AwaitTurn(o, func() {})
					time.Sleep(latency)

					mu.Lock()
					defer mu.Unlock()
					if executed[slot] != number {
						t.Errorf("seed %d: slot %d got call %d instead of call %d", seed, slot, number, executed[slot])
					}
					executed[slot]++
				}
				if _, err := cl.Enqueue(t.Context(), o); err != nil {
					t.Fatal(err)
				}
				time.Sleep(time.Duration(random.IntN(4)) * time.Millisecond)
			}

			if _, err := cl.Flush(t.Context()); err != nil || executed != posted {
				t.Errorf("seed %d: Flush returned %v after the calls %v of %v", seed, err, executed, posted)
			}
		})
	}
}
