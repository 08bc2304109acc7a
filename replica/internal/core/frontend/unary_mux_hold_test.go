package frontend

import (
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// heldOutput checks that each reply leaves before its slack has ended.
type heldOutput struct {
	t *testing.T

	mu       sync.Mutex
	isCorked bool
	due      []time.Time // of the replies that wait
	held     int
}

func (o *heldOutput) Cork() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.isCorked = true
}

func (o *heldOutput) Uncork() {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, due := range o.due {
		if late := time.Since(due); late > 0 {
			o.t.Errorf("a reply has left %v late", late)
		}
	}
	o.isCorked = false
	o.due = nil
}

func (o *heldOutput) reply(slack time.Duration) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.isCorked {
		o.due = append(o.due, time.Now().Add(slack))
		o.held++
	}
}

func TestHoldDelaysNoReplyBeyondItsSlack(t *testing.T) {
	const calls = 10_000
	synctest.Test(t, func(t *testing.T) {
		random := rand.New(rand.NewPCG(1, 2))
		out := &heldOutput{t: t}
		h := &replyHold{out: out}
		for range calls {
			time.Sleep(time.Duration(random.ExpFloat64() * float64(minHold/2)))
			synctest.Wait()
			slack := time.Duration(random.Int64N(int64(maxHold)))
			out.reply(slack)
			h.observe(slack, time.Now())
		}

		time.Sleep(2 * maxHold)
		synctest.Wait()
		if out.isCorked || out.held < calls/4 {
			t.Errorf("%d of %d replies were held; corked at the end: %v", out.held, calls, out.isCorked)
		}
	})
}
