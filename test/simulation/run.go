package simulation

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// Record is what a run has brought, to be judged outside of the bubble.
type Record struct {
	Plan      Plan
	Began     time.Time // the zero of all times in it
	Calls     []Call
	Talks     []Talk
	Gone      map[string]bool // clients that have crashed, or left
	Replicas  []image
	Failovers []replica.Failover
	Faults    int
	Suspect   []span        // when the store wasn't the group's
	Alive     time.Duration // when the group wasn't down any more, after all faults
	Loss      Loss
	Deserted  int // handlers that run at the end, when no caller is there
	Virtual   time.Duration
	Problems  []string // of the cluster's: what didn't come about
	Trace     []Moment
	Coverage  Coverage
	Second    *Record         // nil: there was no second group
	Moves     map[string]move // of the second group: when the first one's handlers have called
}

// Moment is something that happened. Within one moment the order is nobody's.
type Moment struct {
	At   time.Duration
	What string
}

func (m Moment) String() string { return fmt.Sprintf("%-12v %s", m.At, m.What) }

// run is a plan that is being played.
type run struct {
	t        testing.TB
	plan     Plan
	cluster  *understudytest.Cluster
	clients  []*client
	nemesis  *nemesis
	began    time.Time
	ctx      context.Context
	group    sync.WaitGroup // what must have ended before the bubble does
	coverage Coverage       // locks itself
	copies   copyCounter
	weather  map[string]*weather
	disks    []*fakedisk.Disk
	alive    time.Duration // when the group wasn't down any more, after all faults
	deserted int           // handlers that run at the end
	defect   string        // of the release that starts next; see Upgrade

	first, second         *run  // the other group, if there is one
	started, healed, over phase // what it waits for
	processes             int   // that replicas have had

	mu        sync.Mutex // guards what follows
	calls     []Call
	talks     []Talk
	left      map[string]bool
	failovers []replica.Failover
	moments   []Moment
	moves     map[string]move
}

const (
	// after all faults have ended, a call may take so long: a lease, an election, the reconcile
	// timeout, and rejoining
	recovery  = 20 * time.Second
	lastCalls = 3 // of each worker, when all faults have ended
)

// Play runs a plan. It must be called in a bubble; log may be nil.
func Play(t testing.TB, p Plan, log io.Writer) Record {
	r := newRun(p)
	if p.Second == nil {
		return r.play(t, log)
	}
	r.second = newRun(*p.Second)
	r.second.first = r
	second := make(chan Record)
	go func() { second <- r.second.play(t, log) }()
	<-r.second.started.come
	rec := r.play(t, log)
	other := <-second
	return rec.with(&other)
}

func newRun(p Plan) *run {
	return &run{plan: p, left: map[string]bool{}, coverage: newCoverage(), moves: map[string]move{},
		started: newPhase(), healed: newPhase(), over: newPhase()}
}

// play plays one group.
func (r *run) play(t testing.TB, log io.Writer) (rec Record) {
	p := r.plan
	ctx, cancel := context.WithCancel(context.Background())
	r.ctx = ctx
	judge := &problems{TB: t}
	r.t = judge
	defer func() {
		cancel()
		r.started.comes()
		r.healed.comes()
		r.over.comes()
		gaveUp := recover()
		if gaveUp != nil && gaveUp != any(judge) {
			panic(gaveUp)
		}
		if gaveUp != nil {
			for _, c := range r.clients {
				c.leave(false)
			}
		}
		r.group.Wait()
		rec = r.record(judge)
	}()
	r.start(judge, log)
	stop := make(chan struct{})
	var workers sync.WaitGroup
	for i, c := range r.clients[:p.Clients] {
		for k := range p.Workers {
			workers.Go(func() { c.work(i*p.Workers+k, stop) })
		}
	}
	if p.Reader {
		workers.Go(func() { r.clients[p.Clients].readAlone(p.Clients*p.Workers, stop) })
	}
	for i, c := range r.clients[:p.Clients] {
		for k := range p.Talkers {
			workers.Go(func() { c.talkAlone(i*p.Talkers+k, stop) })
		}
	}
	if p.Hostile {
		r.group.Go(r.harass)
	}
	r.nemesis.rage()
	if p.Heal < p.Load { // liveness: calls go on
		r.heal()
		time.Sleep(max(0, p.Load-r.elapsed()))
		close(stop)
	} else {
		close(stop)
		r.heal()
	}
	healed := r.elapsed()
	workers.Wait()
	if p.Upgrade != nil {
		r.upgrade()
		healed = r.elapsed()
	}
	if p.MinInSync > 1 {
		r.cluster.AwaitInSync(p.Replicas)
	}
	r.last(healed)
	r.cluster.AwaitInSync(p.Replicas)
	if r.first != nil { // it calls until then
		<-r.first.over.come
	}
	r.awaitHandlers()
	r.cluster.AwaitExecuted()
	return rec
}

// heal ends the faults of both groups.
func (r *run) heal() {
	r.nemesis.heal()
	r.healed.comes()
	if r.second != nil {
		<-r.second.healed.come
		r.alive = r.elapsed()
	}
}

// awaitHandlers waits until those of streaming calls have ended: nobody has one any more.
func (r *run) awaitHandlers() {
	until := r.elapsed() + recovery
	for {
		r.deserted = 0
		for i := range r.plan.Replicas {
			r.deserted += r.cluster.State(i).(*Service).handlers()
		}
		if r.deserted == 0 || r.elapsed() > until {
			return
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// start makes the cluster and its clients.
func (r *run) start(t testing.TB, log io.Writer) {
	p := r.plan
	handler := slog.Handler(slog.DiscardHandler)
	if log != nil {
		handler = slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelDebug})
	}
	r.began = time.Now()
	r.weather = map[string]*weather{}
	for i := range p.Replicas {
		r.weather[fmt.Sprintf("replica%d", i)] = new(weather)
	}
	for range p.Replicas {
		r.disks = append(r.disks, fakedisk.New(p.Disks, syncTakes))
	}
	t.Cleanup(func() { // when the replicas have ended
		for _, d := range r.disks {
			d.Leave()
		}
	})
	r.cluster = understudytest.New(t, p.Replicas, r.register,
		understudytest.Level(p.Level), understudytest.Logger(slog.New(r.coverage.handler(handler))),
		understudytest.Clocks(r.clock),
		understudytest.WallClocks(r.wall), understudytest.Between(r.between),
		understudytest.EachReplica(r.mode),
		understudytest.ReplicaOptions(replica.OnFailover(r.failover),
			replica.MinInSync(p.MinInSync), replica.SharedStream()), understudytest.ClientOptions(p.carrier()...))
	for i := range p.Replicas {
		r.copies.track(i, r.cluster.Replica(i))
	}
	clients := p.Clients
	if p.Reader {
		clients++
	}
	for i := range clients {
		c := &client{r: r, i: i}
		r.clients = append(r.clients, c)
		c.dial()
	}
	r.nemesis = &nemesis{r: r, crashed: make([]bool, p.Replicas), storeless: make([]int, p.Replicas),
		gone: map[election.Member]bool{},
		disks: disks{lost: map[election.Member]bool{}, struck: make([]string, p.Replicas),
			runs: make([]process, p.Replicas)}}
	r.cluster.Network().OnWrite(r.nemesis.onWrite)
	r.started.comes()
	if r.first != nil {
		<-r.first.started.come
		time.Sleep(617 * time.Microsecond) // no two begin at once
	}
	r.began = time.Now() // the plan's zero
}

// register registers the service of a process that starts.
func (r *run) register(s grpc.ServiceRegistrar) replica.Snapshotter {
	state := Register(r.plan, r.coverage)(s)
	state.(*Service).abroad = r.goesAbroad()
	state.(*Service).defect = r.defect
	return state
}

// mode is a host's: it may be passive, and go on though something is lost.
func (r *run) mode(host string) (mode []replica.Option) {
	if r.isPassive(host) {
		mode = append(mode, replica.Passive())
	}
	if r.plan.Disks != journal.InMemory {
		mode = append(mode, replica.Journal(r.disks[number(host)].Open()))
	}
	if r.nemesis.accepts() {
		mode = append(mode, replica.AcceptDataLoss())
	}
	return append(mode, r.releaseOptions()...)
}

func (r *run) isPassive(host string) bool { return r.plan.Passive>>number(host)&1 == 1 }

// clock is a host's: it runs too fast or too slow.
func (r *run) clock(host string) func() time.Duration {
	elapsed := clock.Monotonic()
	rate := 1 + r.plan.Drift[strings.TrimRight(host, "x")]
	return func() time.Duration { return time.Duration(float64(elapsed()) * rate) }
}

// dialOptions: connections come back after the same time in each run, and headers are measured
// (R5).
func (r *run) dialOptions() []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 20 * time.Millisecond, Multiplier: 1.6, MaxDelay: time.Second},
			MinConnectTimeout: time.Second,
		}),
		grpc.WithStatsHandler(&r.coverage.headers),
	}
}

// last lets every worker call again: all faults have ended, so these must be answered. A session
// that was lost while nobody called is told so now (I5).
func (r *run) last(healed time.Duration) {
	time.Sleep(r.plan.Linger)
	r.awaitAlive(healed + recovery)
	var calls sync.WaitGroup
	for i, c := range r.clients {
		calls.Go(func() {
			time.Sleep(time.Duration(i)*1237*time.Microsecond + 211)
			d := newDice(r.plan.Seed, uint64(10_000+i))
			conn, host, _ := c.current(nil)
			call := func(request Request) {
				r.call(conn, Call{Worker: -1 - i, Host: host, Last: true, Request: request},
					healed+recovery+r.plan.Linger-r.elapsed())
			}
			for k := range lastCalls {
				call(r.plan.request(d, fmt.Sprintf("last%d.%d", i, k), 0))
			}
			if r.plan.Reads > 0 {
				call(r.plan.read(d, fmt.Sprintf("last%d.read", i)))
			}
			if r.plan.Talkers > 0 {
				t := Talk{Worker: -1 - i, ID: fmt.Sprintf("last%d.talk", i), Host: host, Method: "Chat", Last: true}
				r.talk(conn, t, false, newDice(r.plan.Seed, uint64(20_000+i)), nil)
			}
		})
	}
	calls.Wait()
}

// awaitAlive waits until the group isn't down, and clients know: its in-sync replicas may all have
// been cut off from the store for longer than their leases. Calls are refused at once until then.
func (r *run) awaitAlive(until time.Duration) {
	for down := true; down && r.elapsed() < until; {
		down = r.cluster.View().IsDown()
		time.Sleep(10 * time.Millisecond)
	}
}

// failover is a replica's report.
func (r *run) failover(f replica.Failover) {
	r.trace("epoch  %d: %s takes over from %s at %d; %d peers, %d sessions, %d given up", f.Epoch, f.To, f.From,
		f.FirstOrderNum, f.PeersAnswered, f.SessionsAwaited, f.SessionsGivenUp)
	r.coverage.failover(f)
	if r.isPassive(f.To) {
		r.coverage.add(passiveTookOver, 1)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.failovers = append(r.failovers, f)
}

func (r *run) elapsed() time.Duration { return time.Since(r.began) }

func (r *run) gone(host string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.left[host] = true
}

// hosts are those that there are now.
func (r *run) hosts() []string {
	var hosts []string
	for i := range r.plan.Replicas {
		hosts = append(hosts, fmt.Sprintf("replica%d", i))
	}
	for _, c := range r.clients {
		hosts = append(hosts, c.host())
	}
	if r.first != nil {
		for i := range r.first.plan.Replicas {
			hosts = append(hosts, r.first.abroad(i).host)
		}
	}
	return hosts
}

func (r *run) trace(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.moments = append(r.moments, Moment{r.elapsed(), fmt.Sprintf(format, args...)})
}

// record takes down what there is.
func (r *run) record(judge *problems) Record {
	rec := Record{Plan: r.plan, Began: r.began, Problems: judge.all()}
	if r.nemesis != nil {
		rec.Faults, rec.Suspect, rec.Loss = r.nemesis.made, r.nemesis.suspected, r.nemesis.loss()
	}
	if r.cluster != nil && len(rec.Problems) == 0 {
		for i := range r.plan.Replicas {
			rec.Replicas = append(rec.Replicas, r.cluster.State(i).(*Service).image())
			r.coverage.replica(r.cluster.Replica(i).Status())
		}
		if r.second == nil { // else there are outcomes, too
			r.coverage.add("a session ended in the order",
				int(r.cluster.Replica(0).Status().Executed)-len(rec.Replicas[0].Ledger)-
					r.coverage.Counts()["a session is open"]-r.coverage.Counts()[orderIt])
		}
		for _, c := range r.clients {
			r.coverage.client(r.cluster.Monitor(c.host()).Stats())
		}
	}
	r.coverage.unheard()
	r.coverage.add(again, r.coverage.Counts()[attempts]-len(r.talks))
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, c := range r.calls {
		r.moments = append(r.moments, Moment{c.Ended, "call   " + c.String()})
	}
	for _, t := range r.talks {
		r.moments = append(r.moments, Moment{t.Ended, "talk   " + t.String()})
	}
	slices.SortFunc(r.moments, func(a, b Moment) int {
		return cmp.Or(cmp.Compare(a.At, b.At), cmp.Compare(a.What, b.What))
	})
	rec.Calls, rec.Talks, rec.Gone, rec.Failovers, rec.Trace = r.calls, r.talks, r.left, r.failovers, r.moments
	rec.Virtual, rec.Coverage, rec.Deserted, rec.Alive = r.elapsed(), r.coverage, r.deserted, r.alive
	rec.Moves = maps.Clone(r.moves)
	return rec
}

// problems is a testing.TB that notes failures instead.
type problems struct {
	testing.TB
	mu  sync.Mutex
	met []string
}

func (p *problems) Errorf(format string, args ...any) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.met = append(p.met, fmt.Sprintf(format, args...))
}

// Fatalf ends the run: Play recovers.
func (p *problems) Fatalf(format string, args ...any) {
	p.Errorf(format, args...)
	panic(p)
}

func (p *problems) Fatal(args ...any) { p.Fatalf("%s", fmt.Sprint(args...)) }

func (p *problems) Logf(format string, args ...any) { p.Errorf(format, args...) }

func (p *problems) all() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.met)
}
