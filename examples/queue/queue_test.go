package queue

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/examples/queue/queuepb"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func wantCode(t *testing.T, err error, want codes.Code) {
	t.Helper()
	if status.Code(err) != want {
		t.Errorf("got %v, want %v", err, want)
	}
}

var dequeue = &pb.DequeueRequest{Queue: "q", Lease: durationpb.New(time.Second), Wait: durationpb.New(time.Minute)}

func ack(j *pb.Job) *pb.AckRequest {
	return &pb.AckRequest{Queue: j.Queue, Id: j.Id, Attempt: j.Attempt}
}

// newUnit starts one replica of release 1.
func newUnit(t *testing.T) (*understudytest.Unit, pb.QueueClient) {
	u := newRelease("1", Service{}, Release1).StartUnit(t)
	return u, pb.NewQueueClient(u.Dial("client"))
}

func TestJobsAreLeasedByPriorityAndThenByAge(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		_, s := newUnit(t)
		for _, priority := range []int32{0, 5, -1, 5} {
			must(s.Enqueue(ctx, &pb.EnqueueRequest{Queue: "q", Priority: priority}))
		}
		must(s.Enqueue(ctx, &pb.EnqueueRequest{Queue: "other", Priority: 9}))
		for _, want := range []uint64{2, 4, 1, 3} {
			if j := must(s.Dequeue(ctx, dequeue)); j.Id != want {
				t.Errorf("Dequeue() = %v, want job %d", j, want)
			}
		}
		_, err := s.Dequeue(ctx, &pb.DequeueRequest{Queue: "q", Lease: dequeue.Lease}) // it does not wait
		wantCode(t, err, codes.NotFound)
		_, err = s.Dequeue(ctx, &pb.DequeueRequest{Queue: "other"})
		wantCode(t, err, codes.InvalidArgument)
	})
}

func TestLeasesAndFinishedJobsExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		u, s := newUnit(t)
		must(s.Enqueue(ctx, &pb.EnqueueRequest{Queue: "q"}))
		stale := must(s.Dequeue(ctx, dequeue))
		must(0, u.Advance(time.Second))
		current := must(s.Dequeue(ctx, dequeue))
		_, err := s.Ack(ctx, ack(stale))
		wantCode(t, err, codes.FailedPrecondition)
		must(s.Ack(ctx, ack(current)))
		if page := must(s.List(ctx, &pb.ListRequest{Queue: "q"})); len(page.Jobs) != 1 {
			t.Errorf("List() = %v, want the finished job", page)
		}
		must(0, u.Advance(keepFinished))
		if page := must(s.List(ctx, &pb.ListRequest{Queue: "q"})); len(page.Jobs) != 0 {
			t.Errorf("List() = %v, want no job", page)
		}
	})
}

var owners = []string{"ada", "bob"}

func TestListPagesThroughOneOwnersJobs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		_, s := newUnit(t)
		for i := range 8 {
			must(s.Enqueue(ctx, &pb.EnqueueRequest{Queue: "q", Owner: owners[i%2], Payload: []byte("hello")}))
		}

		req := &pb.ListRequest{Queue: "q", Owner: owners[1], PageSize: 3}
		page := must(s.List(ctx, req))
		if len(page.Jobs) != 3 || page.TotalSize != 4 || page.TotalBytes != 20 {
			t.Errorf("got %v, want 3 of 4 jobs with 20 bytes in all", page)
		}

		req.PageToken = page.NextPageToken
		last := must(s.List(ctx, req))
		if len(last.Jobs) != 1 || last.Jobs[0].Id != 8 || last.NextPageToken != "" {
			t.Errorf("got %v, want only the last job", last)
		}
	})
}

func newRelease(version string, s pb.QueueServer, tables []understudy.Declaration) understudytest.Release {
	return understudytest.Release{Version: version, Tables: tables,
		Options: append(MethodOptions, replica.WithOrdinaryHandlers()),
		Register: func(r grpc.ServiceRegistrar) {
			pb.RegisterQueueServer(r, s)
		}}
}

// A watch spans the upgrade. A job from release 1 then fails after maxAttempts further leases.
func TestUpgradeLimitsAttempts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v1 := newRelease("1", Service{}, Release1)
		c := v1.Start(t, 3)
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		q := pb.NewQueueClient(c.Dial("client"))
		watch := must(q.Watch(ctx, &pb.WatchRequest{Queue: "q"}))
		must(q.Enqueue(ctx, &pb.EnqueueRequest{Queue: "q"}))
		must(q.Dequeue(ctx, dequeue))
		must(0, c.Deploy(newRelease("2", Service2{}, Release2)))
		time.Sleep(10 * time.Second)
		for range maxAttempts {
			must(q.Dequeue(ctx, dequeue)) // waits until the previous lease has expired
		}
		_, err := q.Dequeue(ctx, dequeue)
		wantCode(t, err, codes.NotFound)

		var states []string
		for range 2*(1+maxAttempts) + 1 {
			states = append(states, must(watch.Recv()).State.String())
		}
		want := strings.Repeat("READY LEASED ", 1+maxAttempts) + "FAILED"
		if got := strings.Join(states, " "); got != want {
			t.Errorf("events: %s, want %s", got, want)
		}
		if c.Deploy(v1, (c.Primary()+1)%3) == nil {
			t.Error("the group accepted release 1 after the migration")
		}
	})
}

func TestWatchReportsExpiredEvents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := pb.NewQueueClient(newRelease("1", Service{}, Release1).Start(t, 1).Dial("client"))
		enqueue := func() { must(q.Enqueue(t.Context(), &pb.EnqueueRequest{Queue: "a/b"})) }
		watch := func(after uint64) (*pb.Event, error) {
			return must(q.Watch(t.Context(), &pb.WatchRequest{Queue: "a/b", After: after})).Recv()
		}
		enqueue()
		enqueue()
		time.Sleep(2 * keepEvents)
		_, err := watch(1)
		wantCode(t, err, codes.OutOfRange)
		enqueue()
		for _, after := range []uint64{0, 2} {
			if e := must(watch(after)); e.Number != 3 {
				t.Errorf("the first event after %d is %v, want number 3", after, e)
			}
		}
	})
}

// The producer's machine fails together with the primary. Its successor repeats the last call.
func TestAcknowledgedJobsSurviveAndAreNotRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRelease("1", Service{}, Release1).Start(t, 3,
			understudytest.ReplicaOptions(replica.WithPrincipal(replica.Anonymous)))
		enqueue := func(q pb.QueueClient, key int) {
			ctx := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", fmt.Sprint(key))
			if j := must(q.Enqueue(ctx, &pb.EnqueueRequest{Queue: "q"})); j.Id != uint64(key) {
				t.Errorf("Enqueue() = %v, want job %d", j, key)
			}
		}
		producer := pb.NewQueueClient(c.Dial("producer"))
		primary := c.Primary()
		for key := range 10 {
			enqueue(producer, key+1)
		}
		for i := range 3 {
			c.Network().Partition(simnet.Link{From: "producer", To: fmt.Sprint("replica", i)})
		}
		c.Kill(primary)
		successor := pb.NewQueueClient(c.Dial("successor"))
		enqueue(successor, 11)
		enqueue(successor, 10)
	})
}

// The worker leases as many jobs as it can before it acknowledges any, and the producer takes all
// the space that it can get.
func TestFullQueueDrains(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRelease("1", Service{}, Release1).Start(t, 1,
			understudytest.ReplicaOptions(replica.WithStateQuota(32<<10)))
		ctx := t.Context()
		q := pb.NewQueueClient(c.Dial("client"))
		fill := func() (n int) {
			for ; ; n++ {
				if _, err := q.Enqueue(ctx, &pb.EnqueueRequest{Queue: "q"}); err != nil {
					wantCode(t, err, codes.ResourceExhausted)
					return n
				}
			}
		}
		backlog := fill()
		time.Sleep(2 * keepEvents)
		backlog += fill()
		for finished := 0; finished < backlog; fill() {
			var leased []*pb.Job
			for {
				j, err := q.Dequeue(ctx, &pb.DequeueRequest{Queue: "q", Lease: durationpb.New(time.Hour)})
				if err != nil {
					break
				}
				leased = append(leased, j)
			}
			if len(leased) == 0 {
				t.Fatalf("no lease after %d of %d jobs", finished, backlog)
			}
			for _, j := range leased {
				if _, err := q.Ack(ctx, ack(j)); err != nil { // finished jobs and their events have yet to expire
					time.Sleep(2 * keepEvents)
					must(q.Ack(ctx, ack(j)))
				}
			}
			finished += len(leased)
			time.Sleep(2 * keepEvents)
		}
	})
}
