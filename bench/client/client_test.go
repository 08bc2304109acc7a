package client

import (
	"context"
	"math/rand"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/kv"
)

func TestGapOfMeasuresInterruption(t *testing.T) {
	t.Parallel()
	faultAt := time.Now()
	at := func(started, ended int) callSpan {
		return callSpan{faultAt.Add(time.Duration(started) * time.Millisecond),
			faultAt.Add(time.Duration(ended) * time.Millisecond)}
	}
	// The input includes a slow call that ended before the fault, a reply in transit during it, and
	// a later unrelated pause. None of them may affect the result.
	slowest, first := gapOf([]callSpan{at(50, 53), at(-90, -1), at(-3, 1), at(-2, 40), at(-1, 45), at(54, 99)}, faultAt)
	if slowest != 46*time.Millisecond || first != 40*time.Millisecond {
		t.Errorf("gapOf = %v, %v; want 46ms, 40ms", slowest, first)
	}
	if slowest, first := gapOf(nil, faultAt); slowest != 0 || first != 0 {
		t.Errorf("gapOf(nil) = %v, %v; want 0, 0", slowest, first)
	}
}

// stalledKV answers no call until resume is closed.
type stalledKV struct {
	kv.KVClient
	resume chan struct{}
}

func (s stalledKV) Put(context.Context, *kv.Record, ...grpc.CallOption) (*kv.PutReply, error) {
	<-s.resume
	return nil, nil
}

// A stall must count against every operation that was due meanwhile, not only those in flight.
func TestOpenLoopCountsFromIntendedStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := stalledKV{resume: make(chan struct{})}
		time.AfterFunc(time.Second, func() { close(server.resume) })
		c := &ycsbClient{kv: server, deadline: time.Minute, random: rand.New(rand.NewSource(1))}
		r, err := c.run(t.Context(), control.YCSBLoad{Records: 10, Rate: 10_000}, time.Second)
		if err != nil || r.Calls < 9500 || r.Calls > 10_500 || r.Writes != r.Calls ||
			(r.P50-500*time.Millisecond).Abs() > 25*time.Millisecond {
			t.Errorf("got %+v, %v; want about 10,000 writes with a median of 500ms", r, err)
		}
	})
}
