package simulation

import (
	"context"
	"runtime"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/turn"
)

// A run may begin with a Fetch, and may spread its work over goroutines. Neither may be visible in
// its entry of the ledger, so all checks of a run apply unchanged.

const (
	fetchEnded     = "a run got its keys back after Fetch"
	fetchDiscarded = "a run could not continue after Fetch"
	runSpread      = "the goroutines of a run shared its transaction"
)

// tallies has events that the goroutines of a run append at the same time.
var tallies = understudy.NewTopic[*wrapperspb.UInt64Value]("tallies", "value", talliesPerRun)

const talliesPerRun = 3

// fetch calls understudy.Fetch in some of the runs that allow it. Half of those ignore its error,
// as a careless handler would.
func (s *Service) fetch(ctx context.Context) error {
	if t := turn.FromContext(ctx); t == nil || t.Fetcher == nil {
		return nil
	}
	random := understudy.Rand(ctx)
	if random.IntN(100) >= s.ordinary.FetchPct {
		return nil
	}

	_, err := understudy.Fetch(ctx, func(context.Context) (any, error) {
		time.Sleep(time.Duration(random.Int64N(int64(maxEffectTime))))
		return nil, nil
	})
	s.coverage.add(fetchEnded, boolToInt(err == nil))
	s.coverage.add(fetchDiscarded, boolToInt(err != nil))

	if isCareless := random.IntN(2) == 0; isCareless {
		return nil
	}
	return err
}

// A yieldingContext lets other goroutines run whenever an operation looks up its transaction or the
// time. The steps of two operations then interleave even on one processor.
type yieldingContext struct{ context.Context }

// Value implements context.Context.
func (c yieldingContext) Value(key any) any {
	runtime.Gosched()
	return c.Context.Value(key)
}

// runSteps calls independent steps of the handler of e. Some runs call them in goroutines, beside
// others that contend for one topic.
func (s *Service) runSteps(ctx context.Context, e Entry, steps ...func(context.Context)) {
	if s.ordinary == nil || !e.isRun() || understudy.Rand(ctx).IntN(100) >= s.ordinary.GoroutinePct {
		for _, step := range steps {
			step(ctx)
		}
		return
	}

	key := understudy.Path(keyOf(e.Request.Cell))
	shared := yieldingContext{ctx}
	var wg sync.WaitGroup
	for _, step := range steps {
		wg.Go(func() { step(shared) })
	}
	var numbers [talliesPerRun]uint64
	for i := range numbers {
		wait := understudy.Go(shared, func(ctx context.Context) {
			event := new(wrapperspb.UInt64Value)
			tallies.Append(ctx, key, event)
			numbers[i] = event.GetValue()
		})
		wg.Go(wait)
	}
	wg.Wait()

	slices.Sort(numbers[:])
	last := tallies.Last(ctx, key)
	if turn.TxFromContext(ctx).Err() != nil { // for example, the run has lost its keys
		return
	}
	s.coverage.add(runSpread, 1)
	if last != numbers[talliesPerRun-1] || len(slices.Compact(slices.Clone(numbers[:]))) != talliesPerRun {
		s.coverage.runs.failf("the goroutines of %s have appended the events %v, and the last is %d",
			e.Request.ID, numbers, last)
	}
}
