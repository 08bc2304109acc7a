package simulation

import (
	"context"
	"time"

	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
)

var (
	// A row of timerJobs holds a request in Name, and in Edition the time from which it succeeds.
	timerJobs = understudy.NewTable[*typepb.Type]("timer jobs")
	expiring  = understudy.NewTable[*wrapperspb.BoolValue]("expiring")

	jobTimer = understudy.NewTimer("job")
	// canceledTimer is due just after jobTimer, whose handler cancels it.
	canceledTimer = understudy.NewTimer(canceledTimerName)
)

const canceledTimerName = "canceled"

// timerSucceedsAfter returns the time after r until which the handler of its timer fails.
func (r Request) timerSucceedsAfter() time.Duration {
	if len(r.ID)%2 == 0 && r.Timer > maxTimerDelay/2 {
		return r.Timer + maxTimerDelay
	}
	return r.Timer
}

// setTimers sets the timers of r, and writes a row with a TTL.
func setTimers(ctx context.Context, r Request) {
	key := keyOf(r.Cell) + "/" + r.ID
	now := understudy.Now(ctx)
	timerJobs.Put(ctx, understudy.Path(key),
		&typepb.Type{Name: text(r.timer()), Edition: now.Add(r.timerSucceedsAfter()).Format(time.RFC3339Nano)})
	jobTimer.Set(ctx, understudy.Path(key), now) // replaced
	jobTimer.Set(ctx, understudy.Path(key), now.Add(r.Timer))
	canceledTimer.Set(ctx, understudy.Path(key), now.Add(r.Timer+time.Microsecond))
	expiring.Put(ctx, understudy.Path(key), wrapperspb.Bool(true), understudy.TTL(r.Timer))
}

func (s *Service) fireJob(ctx context.Context, key understudy.Path) error {
	job, _ := timerJobs.Get(ctx, understudy.Path(key))
	timerJobs.Delete(ctx, understudy.Path(key))
	canceledTimer.Cancel(ctx, understudy.Path(key))
	_, err := s.do(ctx, job.GetName())
	if from, _ := time.Parse(time.RFC3339Nano, job.GetEdition()); err == nil &&
		understudy.Now(ctx).Before(from.Truncate(time.Microsecond)) {
		return errRollback
	}
	return err
}

// fireCanceled leaves a row behind, unless it fires because the job has failed.
func (*Service) fireCanceled(ctx context.Context, key understudy.Path) error {
	if _, pending := timerJobs.Get(ctx, understudy.Path(key)); !pending {
		expiring.Put(ctx, understudy.Path(key+" was canceled"), wrapperspb.Bool(true))
	}
	return nil
}

// countLeftovers returns the number of a cell's rows that should not remain at the end of a run.
func countLeftovers(ctx context.Context, cell int) (n int) {
	for range timerJobs.Scan(ctx, understudy.Path(keyOf(cell))) {
		n++
	}
	for range expiring.Scan(ctx, understudy.Path(keyOf(cell))) {
		n++
	}
	return n
}
