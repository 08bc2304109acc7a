package queue

import (
	"context"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/examples/queue/queuepb"
)

// Release 1 retries a job indefinitely. Release 2 gives up after maxAttempts leases.
const maxAttempts = 5

var (
	limitAttempts = understudy.NewMigration("limit-attempts")

	// Release2 lists the state of the second release.
	Release2 = []understudy.Declaration{lastID, Jobs, Events, ready, byOwner, usage, leaseEnd.Handle(requeueOrFail),
		Jobs.Migrate(limitAttempts, limit)}
)

// Service2 is the second release. It limits new jobs at once, because release 1 ignores the limit.
// The migration limits the older ones, once every replica runs this release.
type Service2 struct{ Service }

// Enqueue adds a job as release 1 does, and then limits its attempts. queue/id is its row's key.
func (s Service2) Enqueue(ctx context.Context, req *pb.EnqueueRequest) (*pb.Job, error) {
	j, err := s.Service.Enqueue(ctx, req)
	if err != nil {
		return nil, err
	}
	return j, limit(ctx, understudy.Key(j.Queue, j.Id), j)
}

// limit gives a job maxAttempts further leases, unless it has a limit already.
func limit(ctx context.Context, key understudy.Path, j *pb.Job) error {
	if j.MaxAttempts == 0 {
		j.MaxAttempts = j.Attempt + maxAttempts
		Jobs.Put(ctx, key, j, understudy.KeepTTL())
	}
	return nil
}

// requeueOrFail handles the end of a lease.
func requeueOrFail(ctx context.Context, key understudy.Path) error {
	if j, _ := Jobs.Get(ctx, key); j.MaxAttempts > 0 && j.Attempt >= j.MaxAttempts {
		enter(ctx, j, pb.State_FAILED, understudy.TTL(keepFinished))
		return nil
	}
	return requeue(ctx, key)
}
