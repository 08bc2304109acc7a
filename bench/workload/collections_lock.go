package workload

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/jobs"
)

const (
	lockWaiters  = 50
	lockHoldTime = 100 * time.Millisecond
)

// measureLock counts the log entries from the release of a lock until all its waiters have had it.
func (c *collections) measureLock(ctx context.Context) error {
	g, err := c.start(ctx)
	if err != nil {
		return err
	}
	lock := &jobs.Queue{Queue: "lock"}
	if _, err := g.Lock(ctx, &jobs.Job{Queue: lock.Queue, Id: lockWaiters}); err != nil {
		return err
	}
	served := make(chan error, 1)
	go func() {
		served <- inParallel(lockWaiters, lockWaiters, func(_, i int) error {
			if _, err := g.Lock(ctx, &jobs.Job{Queue: lock.Queue, Id: uint64(i)}); err != nil {
				return err
			}
			time.Sleep(lockHoldTime)
			_, err := g.Unlock(ctx, lock)
			return err
		})
	}()
	before, err := g.settle(ctx)
	if err != nil {
		return err
	}
	_, err = g.Unlock(ctx, lock)
	if err := errors.Join(err, <-served); err != nil {
		return err
	}
	after, err := g.settle(ctx)
	if err != nil {
		return err
	}
	fmt.Fprintf(c.out, "entries_per_lock_grant=%.2f\n", float64(after.Executed-before.Executed)/lockWaiters)
	return nil
}

func (*jobService) Lock(ctx context.Context, j *jobs.Job) (*jobs.Reply, error) {
	if _, held := jobRows.Get(ctx, understudy.Key(j.Queue)); held {
		return nil, understudy.RetryOnChange(status.Error(codes.Aborted, "the lock is held"), 20*time.Second)
	}
	jobRows.Put(ctx, understudy.Key(j.Queue), j)
	return new(jobs.Reply), nil
}

func (*jobService) Unlock(ctx context.Context, q *jobs.Queue) (*jobs.Reply, error) {
	jobRows.Delete(ctx, understudy.Key(q.Queue))
	return new(jobs.Reply), nil
}
