package simulation

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

// Progress configures a service with two job queues, a lock and renewed sessions, under a small
// state quota that no operator raises. Its checks ask whether accepted work finishes, and in turn.
// It replaces the usual workload, whose ledgers only grow and so would fill any fixed quota.
type Progress struct {
	Quota      int // in bytes, at every replica
	JobSize    int // in bytes
	FirstBurst int // the number of jobs that the producer submits at once when it starts
	EffectPct  int // percentage of jobs that are stored after a side effect
	OutboxPct  int // percentage of the other jobs that are one-way calls to the own service
	AbandonPct int // percentage of leases that a worker lets expire
	Contenders int // for the lock

	Shape QueueShape

	// ProduceAt is when the producer starts. Soon afterwards no slot can move, for lack of space.
	ProduceAt time.Duration

	// AbandonedTTL is the TTL of a row that no client renews, or 0 if there is none.
	AbandonedTTL time.Duration `json:",omitempty"`
	// Outage is the length of the first fault, if that keeps every group from writing.
	Outage time.Duration `json:",omitempty"`
}

// ProgressRecord holds what the clients of a plan with Progress have observed.
type ProgressRecord struct {
	Unfinished []string // describes the work that did not finish in time

	Submitted    []string        // the jobs that the service accepted
	Acknowledged map[string]bool // the jobs for which a worker sent an acknowledgement
	PeakBytes    int             // the largest state of any replica
	EndedFull    bool            // a group had no space for a job after the producer had stopped

	// The grants after the group had settled, of the contended lock and of the second one.
	Grants, Line []grant

	Renewals []renewal
	Polls    []poll // of the abandoned row
}

// progressEvents shows that the checks of a plan with Progress had something to check.
var progressEvents = []string{fullQueueDrained, quotaExceeded, grantedInOrder, lineSurvived, rowOutlivedTTL}

const progressService = "/simulation.Progress/"

// A request has its key in Edition, the ID of its call or job in Name, and any payload in Oneofs.
var progressDesc = testservice.Describe("simulation.Progress",
	testservice.Unary("Add", (*Service).addJob), testservice.Unary("Fetch", (*Service).fetchJob),
	testservice.Unary("Post", (*Service).postJob), testservice.Unary("Deliver", (*Service).deliverJob).OneWay(),
	testservice.Unary("Lease", (*Service).leaseJob), testservice.Unary("Acknowledge", (*Service).acknowledgeJob),
	testservice.Unary("Notify", storeNotice).OneWay(),
	testservice.Unary("Hold", hold), testservice.Unary("Lock", lock), testservice.Unary("Unlock", unlock),
	testservice.Unary("Open", openSession), testservice.Unary("Renew", renewSession),
	testservice.Unary("Abandon", abandonRow), testservice.Unary("List", listRows))

func (p *Progress) tables() []understudy.Declaration {
	return append(p.Shape.tables(), jobs, jobsByLease, jobLease.Handle(p.returnJob), lockHolders, sessions)
}

func progressOptions() (opts []replica.Option) {
	for _, m := range progressDesc.Methods {
		opts = append(opts, replica.WithKey(progressService+m.MethodName, streamKeyField))
	}
	return append(opts,
		replica.WithReserve(replica.ReserveClaiming, progressService+"Lease"),
		replica.WithReserve(replica.ReserveFinishing, progressService+"Acknowledge"))
}

// listRows returns the keys of the jobs and sessions below the request's key.
func listRows(_ any, ctx context.Context, in *keyedRequest) (*wrapperspb.StringValue, error) {
	keys := ""
	for key := range jobs.Scan(ctx, understudy.Path(in.GetEdition())) {
		keys += " " + string(key)
	}
	for key := range sessions.Scan(ctx, understudy.Path(in.GetEdition())) {
		keys += " " + string(key)
	}
	return wrapperspb.String(keys), nil
}

// drawProgress replaces the workload of some plans, and keeps their faults. It skips the plans
// whose own checks need the usual workload.
func (p *Plan) drawProgress() {
	d := newRNG(p.Seed, 5100)
	if p.Scope == Backup || p.Hostile || p.OutageOnly || p.Second != nil || !d.percent(30) {
		return
	}
	quota := oneOf(d, 64<<10, 128<<10)
	p.Progress = &Progress{
		Quota: quota, JobSize: quota/32 + d.IntN(quota/32), FirstBurst: oneOf(d, 24, 40),
		EffectPct: oneOf(d, 0, 30, 100), AbandonPct: oneOf(d, 0, 20), Contenders: 3 + d.IntN(3),
	}
	// A loss of data can turn one-way calls into dead letters, which need an operator.
	mayUseOutbox := p.Disks != journal.Async && p.Disaster == nil && p.Upgrade == nil && !p.Replace
	if mayUseOutbox {
		p.Progress.OutboxPct = oneOf(d, 0, 30, 100)
	}
	p.Progress.drawShape(newRNG(p.Seed, 5101), mayUseOutbox)
	p.Keys = &Keys{Policy: oneOf(d, "reception", "priority", "deadline", "fair share"), Jitter: 150 * time.Microsecond}
	p.LogReplay = false
	p.RecordedPct = 0
	p.StreamWorkers = 0
	p.Greedy = false
	p.SizedPct = 0
	if d.percent(60) {
		p.prependOutage(d)
	}
	p.delayFaults(lineTime)
	p.Progress.AbandonedTTL = oneOf(newRNG(p.Seed, 5150), 2*time.Second, 8*time.Second)
	p.Progress.ProduceAt = lineTime + oneOf(d, 0, d.between(0, p.HealAt*3/4))
}

func (p *Plan) delayFaults(d time.Duration) {
	for i := range p.Faults {
		p.Faults[i].At += d
	}
	p.Load += d
	p.HealAt += d
}

// progress is the running workload of a plan with Progress.
type progress struct {
	r      *run
	config Progress
	ctx    context.Context // ends the clients
	cancel func()
	stop   <-chan struct{} // closed when the producer must stop
	calls  atomic.Int64

	producer, contenders, others sync.WaitGroup
	settled                      atomic.Bool // the faults and their effects have ended

	mu  sync.Mutex // guards rec
	rec ProgressRecord
}

// startProgress starts the clients. The producer runs until stop is closed, and the others until
// finish returns.
func (r *run) startProgress(stop <-chan struct{}) {
	w := &progress{r: r, config: *r.plan.Progress, stop: stop}
	w.ctx, w.cancel = context.WithCancel(r.ctx)
	w.rec.Acknowledged = map[string]bool{}
	r.progress = w
	w.producer.Go(w.produce)
	w.others.Go(w.watchState)
	w.others.Go(w.watchAbandonedRow)
	for i := range jobWorkers {
		w.others.Go(func() { w.work(i) })
	}
	for i := range r.plan.Clients {
		w.others.Go(func() { w.keepSession(i) })
	}
	for i := range w.config.Contenders {
		w.contenders.Go(func() { w.contend(i) })
	}
	w.contenders.Go(w.formLine)
	r.group.Go(w.wait)
}

func (w *progress) wait() {
	w.producer.Wait()
	w.contenders.Wait()
	w.others.Wait()
}

// finish must be called after the faults. It waits for the queues to drain, for the last rounds of
// the lock, and for the sessions to expire once their clients have stopped.
func (w *progress) finish() {
	r := w.r
	w.producer.Wait()
	r.awaitInSync()
	settledAt := r.elapsed() + r.plan.settleTime()
	w.awaitNoRows("the queues did not drain", queueKey(0), queueKey(1))
	r.liftQuotas() // so that a queue that is stuck does not fail the other checks too
	time.Sleep(settledAt - r.elapsed())
	w.retryPoisonedJobs()
	w.awaitLastRounds()
	w.cancel()
	w.wait()
	var keys []string
	for i := range r.plan.Clients {
		keys = append(keys, sessionKey(i))
	}
	w.awaitNoRows("sessions that are no longer renewed did not expire", keys...)
}

// awaitNoRows waits until the outboxes are empty and no job or session is left below the keys.
func (w *progress) awaitNoRows(failure string, keys ...string) {
	r := w.r
	for until := r.elapsed() + 2*recoveryTimeout; ; time.Sleep(500 * time.Millisecond) {
		left := w.describeRows(keys)
		if left == "" {
			return
		}
		if r.elapsed() > until {
			w.update(func(rec *ProgressRecord) { rec.Unfinished = append(rec.Unfinished, failure+":"+left) })
			return
		}
	}
}

// describeRows returns the empty string if awaitNoRows has nothing to wait for. It reads the
// outboxes first, because their calls become jobs.
func (w *progress) describeRows(keys []string) string {
	for _, g := range w.r.groups {
		if s := g.cluster.Replica(g.cluster.Primary()).Status(); s.Outbox.Calls > 0 || s.NotReadyReason != "" {
			return fmt.Sprintf(" %s has outbox %+v, state %+v %s", s.Group, s.Outbox, s.State, s.NotReadyReason)
		}
	}
	for _, key := range keys {
		rows, err := w.call(w.r.ctx, 0, "List", &keyedRequest{Edition: key}, recoveryTimeout)
		if err != nil {
			return " " + err.Error()
		}
		if rows != "" {
			return rows
		}
	}
	return ""
}

// update calls f with exclusive access to the record.
func (w *progress) update(f func(*ProgressRecord)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	f(&w.rec)
}

// sleep reports whether the clients are still running after d.
func (w *progress) sleep(d time.Duration) bool {
	return w.r.clients[0].pause(d, w.ctx.Done()) && w.ctx.Err() == nil
}

// hasStopped reports whether the producer must stop.
func (w *progress) hasStopped() bool {
	select {
	case <-w.stop:
		return true
	default:
		return w.ctx.Err() != nil
	}
}

func (w *progress) newID() string { return fmt.Sprintf("%04d", w.calls.Add(1)) }

// retryInterval is a client's pause after a call has failed.
const retryInterval = 200 * time.Millisecond

// call waits until client i is up, and makes one call.
func (w *progress) call(
	ctx context.Context, i int, method string, in *keyedRequest, timeout time.Duration,
) (string, error) {
	conn, host, _ := w.r.clients[i%w.r.plan.Clients].current(ctx.Done())
	if conn == nil {
		return "", ctx.Err()
	}
	return w.callOn(ctx, conn, host, method, in, timeout)
}

// callOn makes one call, and reports a status that neither the library nor a handler may return.
func (w *progress) callOn(
	ctx context.Context, conn *grpc.ClientConn, host, method string, in *keyedRequest, timeout time.Duration,
) (string, error) {
	r := w.r
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	c := Call{Host: host, Request: Request{ID: method + in.GetName(), Op: "read"}, Began: r.elapsed(), Outcome: Unknown}
	out := new(wrapperspb.StringValue)
	c.Err = conn.Invoke(ctx, progressService+method, in, out)
	c.Ended = r.elapsed()
	c.Code = status.Code(c.Err)
	r.trace("call   %s: %s %s %s, began at %v → %q, %v", host, method, in.GetEdition(), in.GetName(), c.Began,
		out.GetValue(), c.Err)
	r.coverage.add(progressCalls, 1)
	switch {
	case c.Code == codes.DataLoss: // a client receives it only once, and the checks look for it
		r.recordCall(c)
	case outcomeOf(c.Code) == Unexpected && !slices.Contains([]codes.Code{codes.OK, codes.NotFound}, c.Code):
		r.t.Errorf("unexpected outcome: %s of %s at %v: %v", method, host, c.Ended, c.Err)
	}
	return out.GetValue(), c.Err
}

const progressCalls = "a queue, the lock or a session was called"

// checkProgress checks the record of a plan with Progress.
func (v *verifier) checkProgress() {
	rec := v.rec.Progress
	if rec == nil {
		return
	}
	for _, work := range rec.Unfinished {
		v.failf("completion: %s", work)
	}
	v.checkQueues(rec)
	v.checkOwnDeadLetters()
	v.checkLocks(rec)
	v.checkRenewals(rec.Renewals)
	v.checkAbandonedRow(rec.Polls)
}
