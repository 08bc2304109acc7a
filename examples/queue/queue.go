package main

import (
	"context"
	"iter"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/examples/queue/queuepb"
)

const (
	keepFinished = 2 * time.Second // short, so that the demo shows jobs expire
	keepEvents   = time.Minute
	pageSize     = 100
)

// The queue's name is the key of every call, so a call owns all of that queue's rows and timers.
var (
	counters = understudy.NewTable[*pb.Counters]("counters") // queue
	jobs     = understudy.NewTable[*pb.Job]("jobs")          // queue/id
	events   = understudy.NewTable[*pb.Event]("events")      // queue/number
	byState  = understudy.NewIndex(jobs, 1, "state", "-priority")
	byOwner  = understudy.NewIndex(jobs, 1, "owner")
	leaseEnd = understudy.NewLeaseTimer("lease-end") // queue/id

	release1 = []understudy.Declaration{counters, jobs, events, byState, byOwner, leaseEnd.Handle(requeue)}
)

// queues is the first release of the service. All of its state is in the tables.
type queues struct{ pb.UnimplementedQueueServer }

func (queues) Enqueue(ctx context.Context, req *pb.EnqueueRequest) (*pb.Job, error) {
	c, _ := counters.Get(ctx, understudy.Key(req.Queue))
	c.LastJob++
	counters.Put(ctx, understudy.Key(req.Queue), c)
	j := &pb.Job{Queue: req.Queue, Id: c.LastJob, Owner: req.Owner, Priority: req.Priority, Payload: req.Payload}
	enter(ctx, j, pb.State_READY)
	return j, nil
}

func (queues) Dequeue(ctx context.Context, req *pb.DequeueRequest) (*pb.Job, error) {
	if req.Lease.AsDuration() <= 0 {
		return nil, status.Error(codes.InvalidArgument, "the lease must be positive")
	}
	j := first(byState.Scan(ctx, understudy.Key(req.Queue), understudy.Equal(pb.State_READY)))
	if j == nil {
		return nil, understudy.RetryOnChange(status.Error(codes.NotFound, "no job is ready"), req.Wait.AsDuration())
	}
	j.Attempt++
	enter(ctx, j, pb.State_LEASED)
	leaseEnd.Set(ctx, understudy.Key(j.Queue, j.Id), understudy.Now(ctx).Add(req.Lease.AsDuration()))
	return j, nil
}

func (queues) Ack(ctx context.Context, req *pb.AckRequest) (*emptypb.Empty, error) {
	key := understudy.Key(req.Queue, req.Id)
	j, _ := jobs.Get(ctx, key)
	if j.State != pb.State_LEASED || j.Attempt != req.Attempt {
		return nil, status.Error(codes.FailedPrecondition, "the lease has ended")
	}
	leaseEnd.Cancel(ctx, key)
	enter(ctx, j, pb.State_DONE, understudy.TTL(keepFinished))
	return new(emptypb.Empty), nil
}

// requeue handles the end of a lease.
func requeue(ctx context.Context, key string) error {
	j, _ := jobs.Get(ctx, key)
	enter(ctx, j, pb.State_READY)
	return nil
}

func (queues) List(ctx context.Context, req *pb.ListRequest) (*pb.Page, error) {
	page := new(pb.Page)
	queue := understudy.Key(req.Queue)
	for key, j := range byOwner.Scan(ctx, queue, understudy.Equal(req.Owner), understudy.After(req.PageToken)) {
		page.Jobs = append(page.Jobs, j)
		if len(page.Jobs) == pageSize {
			page.NextPageToken = key
			break
		}
	}
	return page, nil
}

// Watch keeps its position in its stream state, so that it continues on a replica that joins later.
func (queues) Watch(req *pb.WatchRequest, stream grpc.ServerStreamingServer[pb.Event]) error {
	ctx := stream.Context()
	w := &pb.Watcher{After: req.After}
	understudy.StreamState(ctx, w)
	hasNext := func() bool {
		if w.Next == nil {
			after := understudy.After(understudy.Key(req.Queue, w.After))
			w.Next = first(events.Scan(ctx, understudy.Key(req.Queue), after))
		}
		return w.Next != nil
	}
	for {
		if err := understudy.Wait(ctx, 0, hasNext); err != nil {
			return err
		}
		if err := stream.Send(w.Next); err != nil {
			return err
		}
		w.After = w.Next.Number
		w.Next = nil
	}
}

// enter stores j in a new state, and adds an event.
func enter(ctx context.Context, j *pb.Job, state pb.State, opts ...understudy.PutOption) {
	j.State = state
	jobs.Put(ctx, understudy.Key(j.Queue, j.Id), j, opts...)
	c, _ := counters.Get(ctx, understudy.Key(j.Queue))
	c.LastEvent++
	counters.Put(ctx, understudy.Key(j.Queue), c)
	e := &pb.Event{Number: c.LastEvent, Job: j.Id, State: state}
	events.Put(ctx, understudy.Key(j.Queue, e.Number), e, understudy.TTL(keepEvents))
}

// first returns the first row of a scan, or nil.
func first[V any](rows iter.Seq2[string, *V]) *V {
	for _, row := range rows {
		return row
	}
	return nil
}
