// Package locks is a lock service with leases, fencing tokens and fair waiting.
package locks

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/examples/locks/lockspb"
	"github.com/understudy-rpc/understudy/replica"
)

var (
	// Locks holds the owner and the latest token of each lock.
	Locks = understudy.NewTable[*pb.Lock]("locks")
	// The numbers of a topic are the tokens, because they jump ahead after a restore. A counter
	// would go back, and two holders would get one token.
	grants = understudy.NewTopic[*pb.Lock]("grants", "token", 1)
	// The lease is not part of the row, so renewing it wakes no waiting call.
	leaseEnd = understudy.NewLeaseTimer("lease-end")

	// Tables lists the state of the service.
	Tables = []understudy.Declaration{Locks, grants, leaseEnd.Handle(free)}
)

// MethodOptions makes the lock's name every call's key, so each lock has its own line of waiters.
var MethodOptions = []replica.Option{
	replica.WithKey(pb.Locks_Acquire_FullMethodName, "name"),
	replica.WithKey(pb.Locks_Renew_FullMethodName, "name"),
	replica.WithKey(pb.Locks_Release_FullMethodName, "name"),
	replica.WithKey(pb.Locks_Get_FullMethodName, "name"),
}

var (
	errHeld    = status.Error(codes.Aborted, "the lock is held")
	errNotHeld = status.Error(codes.FailedPrecondition, "the token does not hold the lock")
)

// Service implements pb.LocksServer. All of its state is in the tables.
type Service struct{ pb.UnimplementedLocksServer }

// Acquire grants a free lock. The library repeats waiting calls in the order of their arrival.
func (Service) Acquire(ctx context.Context, req *pb.AcquireRequest) (*pb.Lock, error) {
	if req.Owner == "" || req.Lease.AsDuration() <= 0 {
		return nil, status.Error(codes.InvalidArgument, "a lock needs an owner and a positive lease")
	}
	key := understudy.Key(req.Name)
	lock, _ := Locks.Get(ctx, key)
	if lock.Owner != "" {
		return nil, understudy.RetryOnChange(errHeld, req.Wait.AsDuration())
	}
	lock.Owner = req.Owner
	grants.Append(ctx, key, lock) // sets lock.Token
	Locks.Put(ctx, key, lock)
	leaseEnd.Set(ctx, key, understudy.Now(ctx).Add(req.Lease.AsDuration()))
	return lock, nil
}

// Renew restarts the holder's lease.
func (Service) Renew(ctx context.Context, req *pb.RenewRequest) (*emptypb.Empty, error) {
	if req.Lease.AsDuration() <= 0 {
		return nil, status.Error(codes.InvalidArgument, "the lease must be positive")
	}
	key := understudy.Key(req.Name)
	if !isHeld(ctx, key, req.Token) {
		return nil, errNotHeld
	}
	leaseEnd.Set(ctx, key, understudy.Now(ctx).Add(req.Lease.AsDuration()))
	return new(emptypb.Empty), nil
}

// Release ends the holder's lease early.
func (Service) Release(ctx context.Context, req *pb.ReleaseRequest) (*emptypb.Empty, error) {
	key := understudy.Key(req.Name)
	if !isHeld(ctx, key, req.Token) {
		return nil, errNotHeld
	}
	leaseEnd.Cancel(ctx, key)
	return new(emptypb.Empty), free(ctx, key)
}

// Get returns a lock's owner and its latest token.
func (Service) Get(ctx context.Context, req *pb.GetRequest) (*pb.Lock, error) {
	lock, _ := Locks.Get(ctx, understudy.Key(req.Name))
	return lock, nil
}

func isHeld(ctx context.Context, key understudy.Path, token uint64) bool {
	lock, _ := Locks.Get(ctx, key)
	return lock.Owner != "" && lock.Token == token
}

// free handles the end of a lease. Its write wakes the first waiting call.
func free(ctx context.Context, key understudy.Path) error {
	lock, _ := Locks.Get(ctx, key)
	lock.Owner = ""
	Locks.Put(ctx, key, lock)
	return nil
}
