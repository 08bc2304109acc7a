package queue

import (
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	pb "github.com/understudy-rpc/understudy/examples/queue/queuepb"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestJobIDsDoNotRepeatAfterARestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 1, func(s grpc.ServiceRegistrar) { pb.RegisterQueueServer(s, Service{}) },
			understudytest.Tables(Release1...), understudytest.ReplicaOptions(MethodOptions...),
			understudytest.OrdinaryHandlers())
		enqueue := func(host string) uint64 {
			job, err := pb.NewQueueClient(c.Dial(host)).Enqueue(t.Context(), &pb.EnqueueRequest{Queue: "q"})
			if err != nil {
				t.Fatal(err)
			}
			return job.Id
		}
		snapshot, err := c.SaveSnapshot()
		if err != nil {
			t.Fatal(err)
		}

		lost := enqueue("first client")
		c.Kill(0)
		if err := c.RestoreSnapshot(0, snapshot)(); err != nil {
			t.Fatal(err)
		}
		if next := enqueue("later client"); next <= lost {
			t.Errorf("got the ID %d before the restore, and %d after it", lost, next)
		}
	})
}
