package simulation

import (
	"context"
	"strings"
	"time"

	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/known/typepb"

	"github.com/understudy-rpc/understudy"
)

// A QueueShape selects what the queues write besides their jobs and leases. A full queue must drain
// whatever its shape. The zero value adds nothing.
type QueueShape struct {
	FeedKeep       int  // the events that a topic keeps of each queue's changes; 0 for no topic
	EventSize      int  // in bytes
	EventTTL       bool // events expire
	IndexesPayload bool // an index holds a second copy of each job
	KeepsFinished  bool // an acknowledgement moves the job to an indexed table, where it expires
	Notifies       bool // an acknowledgement makes a one-way call to the own service
}

// leftoverTTL is how long events and finished jobs stay.
const leftoverTTL = 500 * time.Millisecond

var (
	jobsByPayload     = understudy.NewIndex(jobs, 2, "default_value")
	finishedJobs      = understudy.NewTable[*typepb.Field]("finished jobs")
	finishedByPayload = understudy.NewIndex(finishedJobs, 0, "default_value")
)

// A jobEvent has its number in PositiveIntValue, and its payload in StringValue.
type jobEvent = descriptorpb.UninterpretedOption

// drawShape varies the writes and the sizes of the queues. It keeps to the two documented limits:
// one claim or acknowledgement fits the space that only its class has, and a finished job leaves
// less behind for good than it frees.
func (p *Progress) drawShape(d rng, mayUseOutbox bool) {
	hasSmallJobs := d.percent(30)
	if hasSmallJobs { // some are smaller than their leases
		p.Quota = 32 << 10
		p.JobSize = oneOf(d, 16, 200, 600)
		p.FirstBurst = 100
	}

	p.Shape = QueueShape{
		FeedKeep:       oneOf(d, 0, 4, 10_000),
		EventSize:      oneOf(d, 0, p.JobSize/4),
		EventTTL:       d.percent(50),
		IndexesPayload: d.percent(30),
		KeepsFinished:  d.percent(40),
		Notifies:       mayUseOutbox && d.percent(40),
	}
	if p.Shape.FeedKeep > 4 { // such a topic alone would fill the quota
		p.Shape.EventTTL = true
	}
	if hasSmallJobs && p.OutboxPct > 0 { // a notice exceeds its job, and may wait behind a refused one
		p.Shape.Notifies = false
	}
}

func (q QueueShape) tables() []understudy.Declaration {
	all := []understudy.Declaration{finishedJobs, finishedByPayload}
	if q.FeedKeep > 0 {
		all = append(all, q.feed())
	}
	if q.IndexesPayload {
		all = append(all, jobsByPayload)
	}
	return all
}

func (q QueueShape) feed() *understudy.Topic[*jobEvent] {
	return understudy.NewTopic[*jobEvent]("job events", "positive_int_value", q.FeedKeep)
}

// report appends an event to the topic of a job's queue, if there is one.
func (q QueueShape) report(ctx context.Context, job string) {
	if q.FeedKeep == 0 {
		return
	}

	var opts []understudy.PutOption
	if q.EventTTL {
		opts = append(opts, understudy.TTL(leftoverTTL))
	}
	q.feed().Append(ctx, understudy.Path(queueOf(job)), &jobEvent{StringValue: make([]byte, q.EventSize)}, opts...)
}

// request returns a request with a job's key in Name. The call holds only that key, unless it has
// to append to the queue's topic.
func (q QueueShape) request(job string, payload ...string) *keyedRequest {
	in := &keyedRequest{Edition: job, Name: job, Oneofs: payload}
	if q.FeedKeep > 0 {
		in.Edition = queueOf(job)
	}
	return in
}

func queueOf(job string) string { return job[:strings.LastIndexByte(job, '/')] }
