package locks

import (
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/understudy-rpc/understudy/examples/locks/lockspb"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestTokensDoNotRepeatAfterARestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 1, func(s grpc.ServiceRegistrar) { pb.RegisterLocksServer(s, Service{}) },
			understudytest.Tables(Tables...), understudytest.ReplicaOptions(MethodOptions...),
			understudytest.OrdinaryHandlers())
		acquire := func(owner string) uint64 {
			lock, err := pb.NewLocksClient(c.Dial(owner)).Acquire(t.Context(),
				&pb.AcquireRequest{Name: "payroll", Owner: owner, Lease: durationpb.New(time.Hour)})
			if err != nil {
				t.Fatal(err)
			}
			return lock.Token
		}
		snapshot, err := c.SaveSnapshot()
		if err != nil {
			t.Fatal(err)
		}

		lost := acquire("first client")
		c.Kill(0)
		if err := c.RestoreSnapshot(0, snapshot)(); err != nil {
			t.Fatal(err)
		}
		if next := acquire("later client"); next <= lost {
			t.Errorf("got the token %d before the restore, and %d after it", lost, next)
		}
	})
}
