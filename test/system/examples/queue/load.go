package main

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/understudy-rpc/understudy/examples/queue/queuepb"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

var (
	busyQueues  = []string{"mail", "video", "billing", "search", "backup", "export"}
	movedQueues = []string{"mail", "video", backlog}
)

const (
	backlog     = "backlog" // a queue without workers, whose jobs the migration has to convert
	backlogJobs = 600

	maxUnfinished = 8   // jobs per queue, at which the producer pauses
	abandonEvery  = 500 // a worker lets the first lease of every such job expire
	lease, poll   = time.Second, time.Second

	callTimeout  = 20 * time.Second
	drainTimeout = 10 * time.Second
	pause        = 100 * time.Millisecond // between listings, and after a failed call
)

// load runs a producer, some workers and a watcher for each busy queue, and lists the backlog.
type load struct {
	demo.Recorder
	client  pb.QueueClient
	workers int // for each busy queue
	checker *checker

	producers, consumers loops
}

// loops is a set of goroutines that stop together.
type loops struct {
	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup
}

// repeat calls do until the loops are stopped.
func (s *loops) repeat(do func(stopping context.Context) error) {
	if s.ctx == nil {
		s.ctx, s.cancel = context.WithCancel(context.Background())
	}
	s.wg.Go(func() {
		for s.ctx.Err() == nil {
			if do(s.ctx) != nil {
				time.Sleep(pause)
			}
		}
	})
}

func (s *loops) stop() {
	s.cancel()
	s.wg.Wait()
}

// Start implements demo.Load.
func (l *load) Start() {
	for _, queue := range busyQueues {
		unfinished := make(chan struct{}, maxUnfinished)
		l.producers.repeat(func(stopping context.Context) error {
			select {
			case unfinished <- struct{}{}:
				return l.enqueue(queue)
			case <-stopping.Done():
				return nil
			}
		})
		for range l.workers {
			l.consumers.repeat(func(context.Context) error { return l.work(queue) })
		}
		l.consumers.repeat(func(stopping context.Context) error { return l.watch(stopping, queue, unfinished) })
	}
	enqueued := 0
	l.producers.repeat(func(context.Context) error {
		if enqueued < backlogJobs {
			enqueued++
			return l.enqueue(backlog)
		}
		time.Sleep(pause)
		listed, err := l.list(backlog)
		if err == nil {
			l.checker.listed(backlog, listed)
		}
		return err
	})
}

// Stop implements demo.Load. It waits until the jobs of the busy queues are finished and expired.
func (l *load) Stop() any {
	l.producers.stop()
	deadline := time.Now().Add(drainTimeout)
	for _, queue := range busyQueues {
		for time.Now().Before(deadline) {
			if left, err := l.list(queue); err == nil && len(left) == 0 && l.checker.isWatched(queue) {
				break
			}
			time.Sleep(pause)
		}
	}
	l.consumers.stop()
	return l.checker.observations()
}

// call makes a unary call and records it. The code expected is a normal outcome, and yields nil.
func call[Req, Reply any](l *load, expected codes.Code,
	method func(context.Context, Req, ...grpc.CallOption) (*Reply, error), req Req,
) (*Reply, error) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	began := time.Now()
	reply, err := method(ctx, req)
	if _, waits := any(req).(*pb.DequeueRequest); waits {
		began = time.Now() // its latency would measure the wait for a job
	}
	if status.Code(err) == expected {
		err = nil
	}
	l.Add(began, err)
	return reply, err
}

var owners = []string{"ada", "bob"}

func (l *load) enqueue(queue string) error {
	j, err := call(l, codes.OK, l.client.Enqueue, &pb.EnqueueRequest{
		Queue: queue, Owner: owners[rand.N(len(owners))], Priority: rand.Int32N(3), Payload: []byte("work")})
	if err == nil {
		l.checker.enqueued(j)
	}
	return err
}

// work leases a job and acknowledges it.
func (l *load) work(queue string) error {
	j, err := call(l, codes.NotFound, l.client.Dequeue,
		&pb.DequeueRequest{Queue: queue, Lease: durationpb.New(lease), Wait: durationpb.New(poll)})
	if j == nil {
		return err
	}
	l.checker.leased(j)
	if j.Id%abandonEvery == 0 && j.Attempt == 1 {
		return nil
	}
	// The lease can also expire during a failover.
	done, err := call(l, codes.FailedPrecondition, l.client.Ack,
		&pb.AckRequest{Queue: queue, Id: j.Id, Attempt: j.Attempt})
	if done != nil {
		l.checker.acknowledged(j)
	}
	return err
}

// watch receives a queue's events, and lets the producer add a job for each one that has finished.
func (l *load) watch(stopping context.Context, queue string, unfinished <-chan struct{}) error {
	stream, err := l.client.Watch(stopping, &pb.WatchRequest{Queue: queue, After: l.checker.lastEvent(queue)})
	for err == nil {
		var e *pb.Event
		if e, err = stream.Recv(); err == nil && l.checker.watched(queue, e) {
			select {
			case <-unfinished:
			default: // the checker reports a job that finishes twice
			}
		}
	}
	if stopping.Err() != nil {
		return nil
	}
	l.Add(time.Now(), err)
	return err
}

// list returns the jobs of all owners in a queue.
func (l *load) list(queue string) (listed []*pb.Job, err error) {
	for _, owner := range owners {
		for token, more := "", true; more; more = token != "" {
			page, err := call(l, codes.OK, l.client.List, &pb.ListRequest{Queue: queue, Owner: owner, PageToken: token})
			if err != nil {
				return nil, err
			}
			listed = append(listed, page.Jobs...)
			token = page.NextPageToken
		}
	}
	return listed, nil
}
