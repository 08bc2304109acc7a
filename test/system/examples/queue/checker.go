package main

import (
	"maps"
	"slices"
	"sync"

	pb "github.com/understudy-rpc/understudy/examples/queue/queuepb"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

var allQueues = append([]string{backlog}, busyQueues...)

// checker compares what the producers, workers and watchers observe. It is safe for concurrent use.
type checker struct {
	mu      sync.Mutex // guards the fields below
	verdict demo.Verdict
	queues  map[string]*history
}

// history holds the observations of one queue.
type history struct {
	enqueued, finished, lastEvent uint64
	jobs                          map[uint64]*jobHistory
}

// jobHistory counts the replies and the events about one job.
type jobHistory struct {
	leases, acks int
	events       [pb.State_FAILED + 1]int
}

func newChecker() *checker {
	c := &checker{queues: map[string]*history{}}
	for _, queue := range allQueues {
		c.queues[queue] = &history{jobs: map[uint64]*jobHistory{}}
	}
	return c
}

func (h *history) job(id uint64) *jobHistory {
	if h.jobs[id] == nil {
		h.jobs[id] = new(jobHistory)
	}
	return h.jobs[id]
}

// with calls f with the history of a queue.
func (c *checker) with(queue string, f func(*history)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f(c.queues[queue])
}

// expect reports a count that is too low as lost, and one that is too high as duplicated.
func expect[N int | uint64](v *demo.Verdict, got, want N, format string, args ...any) {
	if got == want {
		return
	}
	if got < want {
		v.Lost += int(want - got)
	} else {
		v.Duplicated += int(got - want)
	}
	v.Addf(format+" is %d, want %d", append(args, got, want)...)
}

// enqueued checks that the jobs of a queue's only producer have consecutive IDs.
func (c *checker) enqueued(j *pb.Job) {
	c.with(j.Queue, func(h *history) {
		expect(&c.verdict, j.Id, h.enqueued+1, "%s: the ID of a new job", j.Queue)
		h.enqueued = j.Id
	})
}

func (c *checker) leased(j *pb.Job)       { c.with(j.Queue, func(h *history) { h.job(j.Id).leases++ }) }
func (c *checker) acknowledged(j *pb.Job) { c.with(j.Queue, func(h *history) { h.job(j.Id).acks++ }) }

// watched checks that events have consecutive numbers. It reports whether e finishes a job.
func (c *checker) watched(queue string, e *pb.Event) (finishes bool) {
	finishes = e.State == pb.State_DONE || e.State == pb.State_FAILED
	c.with(queue, func(h *history) {
		expect(&c.verdict, h.lastEvent+1, e.Number, "%s: the number of events received", queue)
		h.lastEvent = e.Number
		h.job(e.Job).events[e.State]++
		if finishes {
			h.finished++
		}
	})
	return finishes
}

func (c *checker) lastEvent(queue string) (n uint64) {
	c.with(queue, func(h *history) { n = h.lastEvent })
	return n
}

// isWatched reports whether the watcher has seen all of a queue's jobs finish.
func (c *checker) isWatched(queue string) (ok bool) {
	c.with(queue, func(h *history) { ok = h.finished >= h.enqueued })
	return ok
}

// listed checks that a listing has each job of an unchanging queue once.
func (c *checker) listed(queue string, listed []*pb.Job) {
	times := map[uint64]int{}
	for _, j := range listed {
		times[j.Id]++
	}
	c.with(queue, func(h *history) {
		for id := uint64(1); id <= h.enqueued; id++ {
			expect(&c.verdict, times[id], 1, "%s: the count of job %d in a listing", queue, id)
		}
	})
}

// observations is the client's result: its findings, and the state that it expects of each queue.
type observations struct {
	Verdict demo.Verdict
	Queues  map[string]queueState
}

// observations checks that each job has finished once, and that the events match the replies.
func (c *checker) observations() observations {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := c.queues[backlog].enqueued
	o := observations{c.verdict, map[string]queueState{backlog: {LastJob: n, LastEvent: n, Jobs: n}}}
	for _, queue := range busyQueues {
		h := c.queues[queue]
		o.Queues[queue] = queueState{LastJob: h.enqueued, LastEvent: h.lastEvent}
		for id := uint64(1); id <= h.enqueued; id++ {
			j := h.job(id)
			v := &o.Verdict
			done := j.events[pb.State_DONE]
			leases := j.events[pb.State_LEASED]
			expect(v, done+j.events[pb.State_FAILED], 1, "%s: the number of times that job %d finished", queue, id)
			expect(v, j.acks, done, "%s: the number of acknowledgements of job %d", queue, id)
			expect(v, j.leases, leases, "%s: the number of workers that received job %d", queue, id)
			expect(v, leases, j.events[pb.State_READY], "%s: the number of leases of job %d", queue, id)
		}
	}
	return o
}

// replicaState summarizes the tables of one replica.
type replicaState struct {
	Shard, Version string
	Queues         map[string]queueState
}

type queueState struct {
	LastJob, LastEvent uint64
	Jobs, Limited      uint64 // the number of stored jobs, and of those with max_attempts
}

// verify checks that each queue is in one shard, all of whose replicas have the expected state.
func verify(o observations, states map[string]replicaState, _ string) demo.Verdict {
	v := o.Verdict
	for _, queue := range allQueues {
		want := o.Queues[queue]
		shards := map[string]bool{}
		for _, s := range states {
			if _, found := s.Queues[queue]; found {
				shards[s.Shard] = true
			}
		}
		expect(&v, len(shards), min(1, int(want.LastJob)), "%s: the number of shards that have it", queue)
		for _, name := range slices.Sorted(maps.Keys(states)) {
			if s := states[name]; shards[s.Shard] {
				got := s.Queues[queue]
				expect(&v, got.LastJob, want.LastJob, "%s: the last job at %s", queue, name)
				expect(&v, got.LastEvent, want.LastEvent, "%s: the last event at %s", queue, name)
				expect(&v, got.Jobs, want.Jobs, "%s: the number of stored jobs at %s", queue, name)
				if s.Version == "2" {
					expect(&v, got.Limited, got.Jobs, "%s: the number of converted jobs at %s", queue, name)
				}
			}
		}
	}
	return v
}
