package simulation

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A producer submits jobs faster than the workers finish them, so the state stays at its quota. As
// in examples/queue, a lease grows the state, and only the acknowledgement that follows shrinks it.
// The two queues move with the first two cells.

const (
	fullQueueDrained = "a queue drained from a full state"
	quotaExceeded    = "a state exceeded its fixed quota"

	jobQueues    = 2
	jobWorkers   = 3
	jobLeaseTime = time.Second
)

var (
	// A row of jobs has its payload in DefaultValue. Packed is set while the job is leased.
	jobs        = understudy.NewTable[*typepb.Field]("jobs")
	jobsByLease = understudy.NewIndex(jobs, 2, "packed")
	jobLease    = understudy.NewLeaseTimer("job lease")
)

func queueKey(queue int) string { return fmt.Sprint(queue, "/jobs") }

func (s *Service) storeJob(ctx context.Context, key, payload string) {
	jobs.Put(ctx, understudy.Path(key), &typepb.Field{DefaultValue: payload})
	s.progress.Shape.report(ctx, key)
}

func (s *Service) addJob(ctx context.Context, in *keyedRequest) (*emptypb.Empty, error) {
	s.storeJob(ctx, in.GetName(), in.GetOneofs()[0])
	return new(emptypb.Empty), nil
}

// fetchJob stores a job after a side effect, so the request does not reveal how much it writes.
// Meanwhile the workers wait for its key.
func (s *Service) fetchJob(ctx context.Context, in *keyedRequest) (*emptypb.Empty, error) {
	_, err := understudy.SideEffect(ctx, "fetch", func(context.Context) ([]byte, error) {
		time.Sleep(maxEffectTime)
		return nil, nil
	})
	if err != nil {
		return nil, err
	}
	s.storeJob(ctx, in.GetName(), strings.Repeat("x", s.progress.JobSize))
	return new(emptypb.Empty), nil
}

// postJob sends a job through the outbox to the key in Oneofs[1], which may be in another shard.
func (s *Service) postJob(ctx context.Context, in *keyedRequest) (*emptypb.Empty, error) {
	message := s.progress.Shape.request(in.GetOneofs()[1], in.GetOneofs()[0])
	return new(emptypb.Empty), s.self.Invoke(ctx, progressService+"Deliver", message, new(emptypb.Empty))
}

// deliverJob stores half of the payload, so that a delivery can free space.
func (s *Service) deliverJob(ctx context.Context, in *keyedRequest) (*emptypb.Empty, error) {
	payload := in.GetOneofs()[0]
	s.storeJob(ctx, in.GetName(), payload[:len(payload)/2])
	return new(emptypb.Empty), nil
}

func (s *Service) leaseJob(ctx context.Context, in *keyedRequest) (*wrapperspb.StringValue, error) {
	for key, job := range jobsByLease.Scan(ctx, understudy.Path(in.GetEdition()), understudy.Equal(false)) {
		job.Packed = true
		jobs.Put(ctx, key, job)
		jobLease.Set(ctx, key, understudy.Now(ctx).Add(jobLeaseTime))
		s.progress.Shape.report(ctx, string(key))
		return wrapperspb.String(string(key)), nil
	}
	return nil, understudy.RetryOnChange(status.Error(codes.NotFound, "no job"), time.Hour)
}

func (p *Progress) returnJob(ctx context.Context, key understudy.Path) error {
	job, _ := jobs.Get(ctx, understudy.Path(key))
	job.Packed = false
	jobs.Put(ctx, understudy.Path(key), job)
	p.Shape.report(ctx, string(key))
	return nil
}

func (s *Service) acknowledgeJob(ctx context.Context, in *keyedRequest) (*emptypb.Empty, error) {
	key := in.GetName()
	job, ok := jobs.Get(ctx, understudy.Path(key))
	if !ok { // the lease had ended, and another worker has finished the job
		return new(emptypb.Empty), nil
	}
	jobs.Delete(ctx, understudy.Path(key))
	jobLease.Cancel(ctx, understudy.Path(key))

	shape := s.progress.Shape
	shape.report(ctx, key)
	if shape.KeepsFinished {
		finishedJobs.Put(ctx, understudy.Path(key), job, understudy.TTL(leftoverTTL))
	}
	if shape.Notifies {
		notice := &keyedRequest{Edition: queueOf(key) + "-notices"}
		return new(emptypb.Empty), s.self.Invoke(ctx, progressService+"Notify", notice, new(emptypb.Empty))
	}
	return new(emptypb.Empty), nil
}

// storeNotice adds less than the notice's row in the outbox. All notices of a queue share one row.
func storeNotice(_ any, ctx context.Context, in *keyedRequest) (*emptypb.Empty, error) {
	count, _ := finishedJobs.Get(ctx, understudy.Path(in.GetEdition()))
	count.Number++
	finishedJobs.Put(ctx, understudy.Path(in.GetEdition()), count)
	return new(emptypb.Empty), nil
}

// callsItself reports whether the service's handlers call the service.
func (p Plan) callsItself() bool {
	if p.Progress == nil {
		return false
	}
	return p.Progress.OutboxPct > 0 || p.Progress.Shape.Notifies
}

// dialSelf connects a process that starts on host to its own service, and closes the connection of
// its predecessor. The faults of the host affect that connection too.
func (r *run) dialSelf(host string) *grpc.ClientConn {
	if old := r.selfConns[host]; old != nil {
		r.group.Go(func() { _ = old.Close() }) // its process has ended
	}
	r.selfConns[host] = r.cluster.Dial(host, r.dialOptions()...)
	return r.selfConns[host]
}

// produce submits bursts of jobs until the producer must stop.
func (w *progress) produce() {
	d := newRNG(w.r.plan.Seed, 5110)
	payload := strings.Repeat("x", w.config.JobSize)
	w.r.clients[0].pause(w.config.ProduceAt, w.stop)
	for burst := w.config.FirstBurst; !w.hasStopped(); burst = 1 + d.IntN(3) {
		var calls sync.WaitGroup
		for range burst {
			id := w.newID()
			job := queueKey(d.IntN(jobQueues)) + "/" + id
			method := "Add"
			in := w.config.Shape.request(job, payload)
			switch {
			case d.percent(w.config.EffectPct):
				method = "Fetch"
				in.Oneofs = nil
			case d.percent(w.config.OutboxPct):
				method = "Post"
				in = &keyedRequest{Edition: fmt.Sprint(d.IntN(jobQueues), "/posts"), Oneofs: []string{payload, job}}
			}
			calls.Go(func() {
				if _, err := w.call(w.ctx, 0, method, in, 2*time.Second); err == nil {
					w.update(func(rec *ProgressRecord) { rec.Submitted = append(rec.Submitted, job) })
				}
			})
			time.Sleep(53 * time.Microsecond)
		}
		calls.Wait()
		w.r.clients[0].pause(w.r.plan.pauseBeforeFault(d, w.r.elapsed(), 400*time.Millisecond), w.stop)
	}
}

// pauseBeforeFault returns a random pause of at most longest. It ends just before the next fault,
// if one starts sooner, so that calls are likely to be in flight then.
func (p Plan) pauseBeforeFault(d rng, now, longest time.Duration) time.Duration {
	const lead = 2 * time.Millisecond
	pause := d.between(longest/4, longest)
	for _, f := range p.Faults {
		if early := f.At - now - lead; early > 0 && early < pause {
			return early + d.between(0, lead)
		}
	}
	return pause
}

// work leases and acknowledges jobs. It is slow and unreliable while the producer runs.
func (w *progress) work(i int) {
	p := w.r.plan
	d := newRNG(p.Seed, uint64(5120+i))
	for w.sleep(d.between(time.Millisecond, 5*time.Millisecond)) {
		job, err := w.call(w.ctx, i, "Lease", &keyedRequest{Edition: queueKey(i % jobQueues)}, p.deadline(d))
		if err != nil {
			w.sleep(retryInterval)
			continue
		}
		if !w.hasStopped() {
			w.sleep(p.pauseBeforeFault(d, w.r.elapsed(), jobLeaseTime+100*time.Millisecond))
			if d.percent(w.config.AbandonPct) {
				continue
			}
		}
		w.update(func(rec *ProgressRecord) { rec.Acknowledged[job] = true })
		// After a failure the lease expires, and a worker gets the job again.
		_, _ = w.call(w.ctx, i, "Acknowledge", w.config.Shape.request(job), p.deadline(d))
	}
}

// retryPoisonedJobs retries the deliveries that became dead letters because three primaries crashed
// under them, as an operator would. The workers must then finish those jobs too.
func (w *progress) retryPoisonedJobs() {
	r := w.r
	for _, f := range r.coverage.copyOutboxFailures() {
		if f.method != progressService+"Deliver" || !f.isPoison(r.plan.Disks) {
			continue
		}
		for _, g := range r.groups { // the dead letter may have moved with its slot
			view := g.cluster.View()
			primary, _ := view.Locate(view.Primary)
			retry := &pb.DeadLettersRequest{
				Group:  g.cluster.Group(),
				Action: pb.DeadLetterAction_DEAD_LETTER_ACTION_RETRY,
				Key:    []byte(f.key),
			}
			// After a failure the job stays unfinished, which checkQueues reports.
			_ = r.admin(r.ctx, primary, recoveryTimeout, func(ctx context.Context, c pb.AdminClient) error {
				letters, err := c.DeadLetters(ctx, retry)
				for err == nil {
					_, err = letters.Recv()
				}
				return err
			})
		}
		w.awaitNoRows("a retried job was not finished", queueKey(0), queueKey(1))
	}
}

// watchState samples the size of every replica's state until the quota is lifted.
func (w *progress) watchState() {
	for w.sleep(47*time.Millisecond) && !w.r.quotaLifted.Load() {
		size := 0
		for _, g := range w.r.groups {
			size = max(size, g.copies.largestState())
		}
		isFull := w.hasStopped() && size+w.config.JobSize > w.config.Quota
		w.update(func(rec *ProgressRecord) {
			rec.PeakBytes = max(rec.PeakBytes, size)
			rec.EndedFull = rec.EndedFull || isFull
		})
	}
}

// largestState returns the size of the largest state among the replicas, in bytes.
func (c *copyCounter) largestState() (size int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, p := range c.processes {
		size = max(size, p.Status().State.Bytes)
	}
	return size
}

// checkQueues checks that the queues drained through their workers, and that no state outgrew the
// largest snapshot that a replica would restore.
func (v *verifier) checkQueues(rec *ProgressRecord) {
	quota := v.rec.Plan.Progress.Quota
	v.rec.Coverage.add(quotaExceeded, boolToInt(rec.PeakBytes > quota))
	if rec.PeakBytes > quota+quota/2 {
		v.failf("state size: a replica had %d bytes, which is more than 1.5 quotas of %d", rec.PeakBytes, quota)
	}
	if len(rec.Unfinished) > 0 {
		return
	}
	v.rec.Coverage.add(fullQueueDrained, boolToInt(rec.EndedFull))
	for _, job := range rec.Submitted {
		if !rec.Acknowledged[job] && !v.mayLoseData() {
			v.failf("completion: job %s was accepted, but no worker finished it", job)
		}
	}
}
