package locks

import (
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/understudy-rpc/understudy/examples/locks/lockspb"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const name = "jobs/nightly"

var release = understudytest.Release{Version: "1", Tables: Tables,
	Options: append(MethodOptions, replica.WithOrdinaryHandlers()),
	Register: func(r grpc.ServiceRegistrar) {
		pb.RegisterLocksServer(r, Service{})
	}}

func acquire(owner string, lease time.Duration) *pb.AcquireRequest {
	return &pb.AcquireRequest{Name: name, Owner: owner, Lease: durationpb.New(lease), Wait: durationpb.New(time.Minute)}
}

func wantCode(t *testing.T, err error, want codes.Code) {
	t.Helper()
	if status.Code(err) != want {
		t.Errorf("got %v, want %v", err, want)
	}
}

func TestLockIsHeldUntilItsRenewedLeaseEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		u := release.StartUnit(t)
		s := pb.NewLocksClient(u.Dial("client"))
		_, err := s.Acquire(ctx, acquire("", time.Second))
		wantCode(t, err, codes.InvalidArgument)
		first, err := s.Acquire(ctx, acquire("ada", time.Second))
		wantCode(t, err, codes.OK)
		renew := &pb.RenewRequest{Name: name, Token: first.GetToken(), Lease: durationpb.New(3 * time.Second)}
		_, err = s.Renew(ctx, renew)
		wantCode(t, err, codes.OK)

		wantCode(t, u.Advance(2*time.Second), codes.OK)
		impatient := acquire("bob", time.Second)
		impatient.Wait = nil
		_, err = s.Acquire(ctx, impatient)
		wantCode(t, err, codes.Aborted)

		wantCode(t, u.Advance(2*time.Second), codes.OK)
		_, err = s.Renew(ctx, renew)
		wantCode(t, err, codes.FailedPrecondition)
		_, err = s.Acquire(ctx, acquire("bob", time.Second))
		wantCode(t, err, codes.OK)
		_, err = s.Release(ctx, &pb.ReleaseRequest{Name: name, Token: first.GetToken()})
		wantCode(t, err, codes.FailedPrecondition)
		if lock, err := s.Get(ctx, &pb.GetRequest{Name: name}); lock.GetOwner() != "bob" || lock.GetToken() != 2 {
			t.Errorf("Get() = %v, %v; want bob with token 2", lock, err)
		}
	})
}

// The first holder never releases the lock, and the primary fails while the others wait.
func TestWaitersGetTheLockInOrderAfterAFailover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := release.Start(t, 3)
		var callers sync.WaitGroup
		for i := range uint64(5) {
			s := pb.NewLocksClient(c.Dial(fmt.Sprint("client", i)))
			callers.Go(func() {
				lock, err := s.Acquire(t.Context(), acquire(fmt.Sprint("owner", i), 3*time.Second))
				if lock.GetToken() != i+1 {
					t.Errorf("caller %d: Acquire() = %v, %v; want token %d", i, lock, err, i+1)
				}
				if i > 0 {
					_, err = s.Release(t.Context(), &pb.ReleaseRequest{Name: name, Token: lock.GetToken()})
					wantCode(t, err, codes.OK)
				}
			})
			time.Sleep(100 * time.Millisecond)
		}
		c.Kill(c.Primary())
		callers.Wait()
	})
}
