package workload

import (
	"context"
	"errors"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/bench/growthnode"
	"github.com/understudy-rpc/understudy/bench/jobs"
	"github.com/understudy-rpc/understudy/bench/node"
)

func (t *growthTrial) measureWaits(ctx context.Context, n int) error {
	return errors.Join(
		t.measureWaiters(ctx, "Wake the only one of a key", n, queueName),
		t.measureWaiters(ctx, "Wake one, all on one key", n, func(int) string { return queueName(0) }))
}

// measureWaiters records the CPU time of a job for one of n waiting workers.
func (t *growthTrial) measureWaiters(ctx context.Context, operation string, n int, queueOf func(int) string) error {
	t.groups = nil
	s, err := t.startService(ctx)
	if err != nil {
		return err
	}
	conns, err := t.dialFor(s, n)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	taken := make(chan error)
	for i, conn := range conns {
		t.workers.Go(func() {
			for ctx.Err() == nil {
				select {
				case taken <- conn.Invoke(ctx, growthnode.Prefix+"Take", &jobs.Queue{Queue: queueOf(i)}, new(jobs.Job)):
				case <-ctx.Done():
				}
			}
		})
	}
	if err := s.await(ctx, func(r node.Report) bool { return r.Runs >= int64(n) }); err != nil {
		return err
	}

	return t.repeat(ctx, operation, 1, 500, func(i int) error {
		if err := s.call(ctx, "Put", &jobs.Job{Queue: queueOf(i % n)}); err != nil {
			return err
		}
		select {
		case err := <-taken:
			return err
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	})
}

func inOwnQueue(i int) *jobs.Job { return &jobs.Job{Queue: queueName(i)} }

func inQueue(queue string) func(i int) *jobs.Job {
	return func(i int) *jobs.Job { return &jobs.Job{Queue: queue, Id: uint64(i)} }
}

// openStreams opens n streams, and receives the first message of each.
func (t *growthTrial) openStreams(
	ctx context.Context, s *growthService, method string, n int, request func(i int) *jobs.Job,
) ([]grpc.ClientStream, error) {
	conns, err := t.dialFor(s, n)
	if err != nil {
		return nil, err
	}

	streams := make([]grpc.ClientStream, n)
	return streams, inParallel(growthCallers, n, func(_, i int) (err error) {
		streams[i], err = conns[i].NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, growthnode.Prefix+method)
		if err != nil {
			return err
		}
		return errors.Join(streams[i].SendMsg(request(i)), streams[i].CloseSend(), streams[i].RecvMsg(new(jobs.Job)))
	})
}

// deliver makes a call, and then receives a message from each of the streams.
func (s *growthService) deliver(
	ctx context.Context, method string, request proto.Message, to ...grpc.ClientStream,
) error {
	if err := s.call(ctx, method, request); err != nil {
		return err
	}
	for _, stream := range to {
		if err := stream.RecvMsg(new(jobs.Job)); err != nil {
			return err
		}
	}
	return nil
}

// measureFanOut records the CPU time per message of a call that reaches all streams.
func (t *growthTrial) measureFanOut(ctx context.Context, operation string, streams int, send func(i int) error) error {
	calls := max(t.scale(10_000)/streams, 3)
	return t.measure(ctx, operation, calls*streams, func() error {
		return inParallel(1, calls, func(_, i int) error { return send(i) })
	})
}

func (t *growthTrial) measureTopics(ctx context.Context, kept int) error {
	const queue = "topic"
	s, err := t.startService(ctx)
	if err != nil {
		return err
	}
	err = inBatches("", kept, func(b *jobs.Batch) error {
		return s.call(ctx, "Append", &jobs.Batch{Queue: queue, Count: b.Count})
	})
	if err != nil {
		return err
	}

	streams, err := t.openStreams(ctx, s, "Subscribe", 1, func(int) *jobs.Job {
		return &jobs.Job{Queue: queue, Id: uint64(kept - 1)}
	})
	if err != nil {
		return err
	}
	deliver := func(int) error { return s.deliver(ctx, "Append", &jobs.Batch{Queue: queue, Count: 1}, streams...) }

	catchUp := func() error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		late, err := t.openStreams(ctx, s, "Subscribe", 1, func(int) *jobs.Job { return &jobs.Job{Queue: queue} })
		for i := 1; i < kept && err == nil; i++ {
			err = late[0].RecvMsg(new(jobs.Job))
		}
		return err
	}
	return errors.Join(
		t.repeat(ctx, "Append and deliver an event", 1, 500, deliver),
		t.measure(ctx, "Catch up, per event", kept, catchUp))
}

func (t *growthTrial) measureSubscribers(ctx context.Context, n int) error {
	event := &jobs.Batch{Queue: "topic", Count: 1}
	s, err := t.startService(ctx)
	if err != nil {
		return err
	}
	if err := s.call(ctx, "Append", event); err != nil {
		return err
	}

	streams, err := t.openStreams(ctx, s, "Subscribe", n, func(int) *jobs.Job { return &jobs.Job{Queue: event.Queue} })
	if err != nil {
		return err
	}
	return t.measureFanOut(ctx, "Deliver an event, per subscriber", n, func(int) error {
		return s.deliver(ctx, "Append", event, streams...)
	})
}

func (t *growthTrial) measureLiveReads(ctx context.Context, n int) error {
	const shared = "shared"
	s, err := t.startService(ctx)
	if err != nil {
		return err
	}

	streams, err := t.openStreams(ctx, s, "FollowNext", n, inOwnQueue)
	if err != nil {
		return err
	}
	err = t.repeat(ctx, "Update the only one of a key", 1, 500, func(i int) error {
		return s.deliver(ctx, "Put", &jobs.Job{Queue: queueName(i % n), Id: 1, Priority: uint32(i)}, streams[i%n])
	})
	if err != nil {
		return err
	}

	// Each of these reads another range, and none contains the written row.
	_, err = t.openStreams(ctx, s, "FollowNext", n, inQueue(shared))
	if err != nil {
		return err
	}
	return t.repeat(ctx, "Write beside distinct ranges of one key", 1, 500, func(i int) error {
		return s.call(ctx, "Put", &jobs.Job{Queue: shared, Priority: uint32(i)})
	})
}

func (t *growthTrial) measureStreams(ctx context.Context, n int) error {
	s, err := t.startService(ctx)
	if err != nil {
		return err
	}

	wakeOne := func(operation string, calls int, row func(i int) *jobs.Job) error {
		streams, err := t.openStreams(ctx, s, "Watch", n, row)
		if err != nil {
			return err
		}
		return t.repeat(ctx, operation, 1, calls, func(i int) error {
			changed := row(i % n)
			changed.Priority = uint32(i + 1)
			return s.deliver(ctx, "Put", changed, streams[i%n])
		})
	}
	err = errors.Join(
		wakeOne("Wake the only one of a key", 500, inOwnQueue),
		wakeOne("Wake one, all on one key", 300, inQueue("one")))
	if err != nil {
		return err
	}

	streams, err := t.openStreams(ctx, s, "Watch", n, func(int) *jobs.Job { return &jobs.Job{Queue: "all"} })
	if err != nil {
		return err
	}
	return t.measureFanOut(ctx, "Wake all on one key, per stream", n, func(i int) error {
		return s.deliver(ctx, "Put", &jobs.Job{Queue: "all", Priority: uint32(i + 1)}, streams...)
	})
}
