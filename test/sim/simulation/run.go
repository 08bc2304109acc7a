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
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// Record is the result of a run. Check verifies it outside the synctest bubble.
type Record struct {
	Plan           Plan
	Began          time.Time // all other times are relative to this one
	Calls          []Call
	Streams        []StreamCall
	Subscriptions  []Subscription
	Lagging        []string        // describes the subscribers that did not catch up after the faults
	KeptEvents     eventsByCell    // the events that the topic has at the end
	Gone           map[string]bool // clients that crashed or closed
	Replicas       []snapshot
	Failovers      []replica.Failover
	ClientsCutOff  bool // a new primary continued without clients from which it was partitioned
	Faults         int
	StalePeriods   []stalePeriod // when the store was stale
	Alive          time.Duration // when the group was up again after the last fault
	QuotaLifted    time.Duration // when a small state quota had ended
	Disaster       span          // when the plan's Disaster was in progress
	Discarded      span          // a restore may have discarded the writes of the calls that overlap it
	AcceptedLosses []acceptedLoss
	Recoveries     []replica.Failover // the takeovers that have marked the pending work, in all shards
	Disconnects    []disconnect
	Recovered      []uint64        // the first epoch of each process that had recovered its journal instead of joining
	LostAttempts   []time.Duration // when an attempt of the other group's calls ended without an answer
	Ownership      ownership
	Loss           Loss
	LeakedHandlers int        // stream handlers still running after all callers finished
	DeadCalls      []deadCall // the dead letters that the outboxes of all shards hold at the end
	Virtual        time.Duration
	Problems       []string // failures reported by the test cluster, such as timeouts
	Trace          []TraceEvent
	Coverage       Coverage
	Progress       *ProgressRecord // nil unless the plan has Progress
	Archive        *ArchiveRecord  // nil unless the plan has an Archive, and the run was completed
	Second         *Record         // nil without a second group
	Moves          map[string]move // timing of the other group's nested calls

	InvalidReplicas  []string // the replicas whose structures were inconsistent, each with the cause
	StreamMemory     []string // the replicas that hold memory for streams after all have ended
	TakenPlaces      []string // the tasks that run or wait after all have ended
	NegativeAccounts int      // how often a replica has logged negativeAccount
}

// TraceEvent is one line of a run's trace. Events with equal times are in no meaningful order.
type TraceEvent struct {
	At   time.Duration
	Text string
}

func (e TraceEvent) String() string { return fmt.Sprintf("%-12v %s", e.At, e.Text) }

// run is the state of a plan that is being executed.
type run struct {
	t        testing.TB
	plan     Plan
	cluster  *understudytest.Cluster
	clients  []*client
	nemesis  *nemesis
	began    time.Time
	ctx      context.Context
	group    sync.WaitGroup // goroutines that must exit before the bubble ends
	coverage Coverage       // has its own lock
	copies   copyCounter
	env      map[string]*hostEnv
	disks    []*fakedisk.Disk
	hasDisk  int           // a bit for each replica that raiseDurability has given one
	alive    time.Duration // when the group was up again after the last fault
	lifted   time.Duration // see Record.QuotaLifted
	leaked   int           // stream handlers still running at the end
	lagging  []string      // see Record.Lagging

	lastOwners sync.Map     // slot to the name of a group; see lastOwner
	keptEvents eventsByCell // see Record.KeptEvents
	sample     []byte       // a snapshot file; see saveSample
	defect     string       // Upgrade.Defect for replicas that start from now on

	migrations []*understudy.Migration // of the replicas that start from now on
	oldRelease *replica.Replica        // the process without migrations, or nil

	archive *archiveRun // nil unless the plan has an Archive, and in a further shard

	declared         []understudy.Declaration // set only by newFreshRun
	resumesCorrectly bool                     // its processes ignore Loads.WrongResume

	instances           instances
	coldStates          map[int]snapshot // the final states of cold backups, by replica index
	visiting            atomic.Bool      // see visitColdBackups
	quotaLifted         atomic.Bool      // see liftQuotas
	switches            atomic.Int32     // how often the fault switchRelease has occurred
	disaster, discarded span             // see Record

	groups []*run        // this run, followed by those of the service's further shards
	root   *run          // for a further shard: the run that has the workload
	prefix string        // of the replicas' hosts
	layout *mover.Layout // the shards' slots after the last move

	first, second         *run          // the other group, if there is one
	started, healed, over phase         // points of this run that the other group's run waits for
	processes             int           // number of replica processes started
	nested                *nestedClient // of the process that is starting

	created, drained phase        // see newCluster and drainCallbacks
	storeLinks       sync.Map     // by host; see dialMutual
	log              *slog.Logger // nil in a fresh run

	progress  *progress                   // nil unless the plan has Progress
	self      *grpc.ClientConn            // of the process that is starting; see dialSelf
	selfConns map[string]*grpc.ClientConn // by host

	mu            sync.Mutex        // guards the fields below
	partitions    map[string][]span // by host; see recordPartition
	losses        []acceptedLoss
	recoveries    []replica.Failover
	clientsCutOff bool
	calls         []Call
	streams       []StreamCall
	left          map[string]bool
	failovers     []replica.Failover
	events        []TraceEvent
	moves         map[string]move

	disconnects   []disconnect
	recovered     []uint64        // see Record
	isRestarted   map[string]bool // by host; false for its first process, and after a takeover
	lostAttempts  []time.Duration // see Record
	subscriptions []Subscription
	ownership     ownership

	streamMemory []string // see Record.StreamMemory
	invariants   invariants
	takenPlaces  []string // see Record.TakenPlaces
}

// disconnect records that a fault closed the connections between two hosts. If peer is empty, host
// crashed and lost all of its connections.
type disconnect struct {
	at         time.Duration
	host, peer string
}

// recordDisconnect records a disconnect at the current time.
func (r *run) recordDisconnect(host, peer string) {
	r = cmp.Or(r.root, r)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.disconnects = append(r.disconnects, disconnect{r.elapsed(), host, peer})
}

const (
	// recoveryTimeout bounds a call's latency after the last fault. It covers lease expiry, an
	// election, the takeover's wait for sessions, and rejoining.
	recoveryTimeout = 20 * time.Second
	finalCalls      = 3 // per client, after all faults have ended
)

// Run executes a plan. It must be called in a synctest bubble. log may be nil.
func Run(t testing.TB, p Plan, log io.Writer) Record {
	r := newRun(p)
	if p.Second == nil {
		rec := r.play(t, log)
		if err := r.restoreSample(t); err != nil {
			rec.Problems = append(rec.Problems, fmt.Sprint("load: a fresh replica cannot restore a checkpoint: ", err))
		}
		return rec
	}
	r.second = newRun(*p.Second)
	r.second.first = r
	second := make(chan Record)
	go func() { second <- r.second.play(t, log) }()
	if p.Mutual == nil { // otherwise newCluster waits
		<-r.second.started.reached
	}
	rec := r.play(t, log)
	other := <-second
	return rec.with(&other)
}

func newRun(p Plan) *run {
	return &run{plan: p, left: map[string]bool{}, coverage: newCoverage(), moves: map[string]move{},
		coldStates: map[int]snapshot{}, selfConns: map[string]*grpc.ClientConn{},
		started: newPhase(), healed: newPhase(), over: newPhase(), created: newPhase(), drained: newPhase()}
}

// play runs one group through its workload, faults and final calls.
func (r *run) play(t testing.TB, log io.Writer) (rec Record) {
	p := r.plan
	ctx, cancel := context.WithCancel(context.Background())
	r.ctx = ctx
	failures := &failureRecorder{TB: t}
	r.t = failures
	defer func() {
		cancel()
		r.started.signal()
		r.healed.signal()
		r.created.signal()
		r.drained.signal()
		r.over.signal()
		aborted := recover()
		if aborted != nil && aborted != any(failures) {
			panic(aborted)
		}
		if aborted != nil {
			for _, c := range r.clients {
				c.leave(false)
			}
		}
		for _, g := range r.groups {
			g.group.Wait()
		}
		rec = r.record(failures)
	}()
	r.start(failures, log)
	stop := make(chan struct{})
	var workers sync.WaitGroup
	if p.Progress != nil {
		r.startProgress(stop)
	} else {
		r.startWorkers(&workers, stop)
	}
	r.startLoads(stop)
	r.group.Go(func() { r.invariants.watch(ctx) })
	if p.Archive != nil {
		r.startArchive()
	}
	waiters := r.startWaiters(stop)
	subscribers := r.startSubscribers(stop)
	if p.hasQuota() {
		r.group.Go(r.raiseQuotas)
	}
	if p.Hostile {
		r.group.Go(r.runHostile)
	}
	if p.hasAdditions() {
		workers.Go(func() { r.runAuditor(stop) })
		r.group.Go(r.watchCarriers)
	}
	for _, g := range r.groups {
		r.group.Go(func() { g.nemesis.watchLostDisks(ctx) })
		if p.Keys != nil && p.Keys.SteersTasks {
			r.group.Go(func() { r.steerTasks(g, stop) })
		}
	}
	crashMovers := r.startMovers()
	defer crashMovers()
	r.nemesis.injectAll()
	if p.HealAt < p.Load { // in a liveness run the workload continues after the faults
		r.heal()
		time.Sleep(max(0, p.Load-r.elapsed()))
		close(stop)
	} else {
		close(stop)
		r.heal()
	}
	crashMovers()
	if p.hasQuota() {
		r.liftQuotas()
	}
	r.awaitMigrations()
	r.settleShards()
	if p.Shards != nil && p.Disks == journal.Async {
		// A late replica may prove a loss, and the forced recovery then suspends the slots.
		r.awaitInSync()
		r.settleShards()
	}
	if p.Progress != nil {
		r.progress.finish()
	}
	healed := r.elapsed()
	workers.Wait()
	if p.Subscribers != nil && p.Subscribers.Strand != "" {
		r.strandSubscriber()
		healed = r.elapsed()
	}
	if p.Upgrade != nil {
		r.upgrade()
		healed = r.elapsed()
	}
	if p.Disaster != nil {
		r.surviveDisaster()
		healed = r.elapsed()
	}
	if p.hasAdditions() { // after the disaster, which the old release may have had to survive
		r.deployNewRelease()
		healed = r.elapsed()
	}
	if p.MinInSync > 1 {
		r.awaitFloor(healed + recoveryTimeout)
	}
	r.makeFinalCalls(healed)
	waiters.finish()
	r.awaitInSync()
	if r.first != nil { // the first group may call this one until it finishes
		r.drainCallbacks()
		<-r.first.over.reached
	}
	if p.Keys != nil {
		r.releaseHeldTasks()
		r.awaitBackground()
	}
	r.awaitHandlers()
	if r.second != nil {
		r.drainCallbacks()
	}
	subscribers.finish()
	if p.Shards != nil {
		r.checkLayout()
	}
	r.awaitStreamMemory()
	if p.Archive != nil {
		r.finishArchive()
	}
	r.visitColdBackups()
	for _, g := range r.groups {
		g.cluster.AwaitExecuted()
	}
	return rec
}

// startWorkers starts the calls that the ledgers record. They continue until stop is closed.
func (r *run) startWorkers(workers *sync.WaitGroup, stop <-chan struct{}) {
	p := r.plan
	for i, c := range r.clients[:p.Clients] {
		for k := range p.Workers {
			workers.Go(func() { c.runWorker(i*p.Workers+k, stop) })
		}
	}
	if p.Reader {
		workers.Go(func() { r.clients[p.Clients].runReader(p.Clients*p.Workers, stop) })
	}
	for i, c := range r.clients[:p.Clients] {
		for k := range p.StreamWorkers {
			workers.Go(func() { c.runStreamWorker(i*p.StreamWorkers+k, stop) })
		}
	}
	if p.hasLookups() {
		workers.Go(func() { r.clients[0].runLookups(stop) })
	}
	if p.Stock {
		workers.Go(func() { r.runStock(stop) })
		if p.hasRaces() {
			workers.Go(func() { r.runRaces(stop) })
		}
		if p.Greedy {
			workers.Go(func() { r.runGreedy(stop) })
		}
	}
}

func (r *run) awaitInSync() {
	for _, g := range r.groups {
		g.cluster.AwaitInSync(r.plan.Replicas)
	}
}

// heal ends the faults of both groups.
func (r *run) heal() {
	r.nemesis.heal()
	r.endOldReleases()
	if r.plan.hasAdditions() && r.plan.Shards != nil { // an interrupted move may need the new tables
		r.deployNewRelease()
	}
	r.healed.signal()
	if r.second != nil {
		<-r.second.healed.reached
		r.alive = r.elapsed()
	}
}

// awaitHandlers waits for all stream handlers to return, and counts those that do not.
func (r *run) awaitHandlers() {
	until := r.elapsed() + recoveryTimeout
	for {
		running := 0
		for _, g := range r.groups {
			for i := range r.plan.Replicas {
				running += r.service(g, i).handlers()
			}
		}
		if running == 0 || r.elapsed() > until {
			r.leaked += running
			return
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// start creates the cluster and its clients.
func (r *run) start(t testing.TB, log io.Writer) {
	p := r.plan
	handler := slog.Handler(slog.DiscardHandler)
	if log != nil {
		handler = slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelDebug})
	}
	r.began = time.Now()
	r.log = slog.New(r.coverage.handler(handler))
	r.env = map[string]*hostEnv{}
	if p.Archive != nil {
		r.archive = newArchiveRun(t, p)
	}
	r.addShards()
	for _, g := range r.groups {
		for i := range p.Replicas {
			r.env[g.replicaHost(i)] = new(hostEnv)
			g.disks = append(g.disks, fakedisk.New(p.Disks, syncLatency))
		}
		t.Cleanup(func() { // runs after the replicas have stopped
			for _, d := range g.disks {
				d.Crash()
			}
		})
	}
	opts := []understudytest.Option{
		understudytest.Level(p.Level), understudytest.Logger(r.log),
		understudytest.Clocks(r.clock),
		understudytest.WallClocks(r.wall), understudytest.WrapElection(r.wrapElection),
		understudytest.EachReplica(r.replicaOptions),
		understudytest.ReplicaOptions(replica.WithFailoverHook(r.failover),
			replica.WithMinInSync(p.MinInSync)),
		understudytest.Load(p.load()), understudytest.OnValidator(r.invariants.add),
		understudytest.ClientOptions(p.clientOptions()...),
	}
	if p.TinyWindow {
		opts = append(opts, understudytest.TinyTTLWindow())
	}
	if p.Paced {
		opts = append(opts, understudytest.PaceIdleClients(10*time.Millisecond))
	}
	if p.Quorum != nil && p.Quorum.StartsOn {
		opts = append(opts, understudytest.ReplicaOptions(replica.WithQuorumCommit()))
	}
	if p.Keys != nil {
		opts = append(opts, understudytest.Tables(p.tables()...))
	}
	if p.LogReplay {
		opts = append(opts, understudytest.LogReplay(maxReplayLogBytes))
	}
	var interceptors []grpc.UnaryServerInterceptor
	if len(p.Rejections) > 0 {
		interceptors = append(interceptors, r.rejectOneWay)
	}
	if p.hasRaces() {
		interceptors = append(interceptors, authenticateToken)
	}
	if p.Ordinary != nil {
		interceptors = append(interceptors, markIntercepted)
		opts = append(opts, understudytest.OnCommit(r.coverage.runs.commit))
	}
	opts = append(opts, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(interceptors...)),
		understudytest.ReplicaOptions(replica.WithoutContextValues()))
	if p.Ordinary != nil {
		opts = append(opts, understudytest.ServerOptions(r.chainOptions()...))
	}
	opts = append(opts, understudytest.AllowMismatches()) // a plan can have a release with a defect

	r.startGroup(r, func(n int) *understudytest.Cluster { return r.newCluster(t, n, opts) })
	if p.Replace {
		r.replaceGroup()
	}
	if p.Shards != nil {
		r.startShards()
	}
	for _, g := range r.groups {
		for i := range p.Replicas {
			g.copies.track(i, g.cluster.Replica(i))
		}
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
	shared := new(sharedFaults)
	for _, g := range r.groups {
		g.clients, g.nemesis = r.clients, newNemesis(g, shared)
	}
	r.cluster.Network().OnWrite(func(l simnet.Link, k int) (drop bool) {
		for _, g := range r.groups {
			drop = g.nemesis.onWrite(l, k) || drop
		}
		return drop
	})
	r.beginPlan()
}

// beginPlan sets the time to which the plan's times are relative, and returns at that time.
//
// The first group sets it for the second one too. Its handlers read the second group's clock, and
// would race with a later change.
func (r *run) beginPlan() {
	if r.first != nil {
		r.started.signal()
		<-r.first.started.reached
		time.Sleep(time.Until(r.began))
		return
	}

	r.began = time.Now()
	if r.second != nil {
		r.second.began = r.began.Add(secondGroupDelay) // stagger the two groups
	}
	r.started.signal()
}

// register creates and registers the service of a starting replica, or of a log replay.
func (r *run) register(s grpc.ServiceRegistrar) replica.Snapshotter {
	state := Register(r.plan, r.coverage)(s).(*Service)
	state.migrations = r.migrations
	state.resumesCorrectly = r.resumesCorrectly
	first := state
	if r.plan.LogReplay {
		first = r.instances.add(s, state)
	}
	if first == state {
		state.nested = r.nested
		state.self = r.self
		state.defect = r.defect
		state.process = r.plan.Seed<<16 + uint64(r.processes)
	} else {
		state.nested = first.nested
		state.process = first.process
		r.coverage.add(logReplayed, 1)
	}
	if r.hasNewRelease() {
		r.registerAdditions(s, state)
	}
	if r.receivesOneWay() {
		state.endOneWay = r.failOneWay
		s.RegisterService(&oneWayDesc, state)
	}
	return state
}

// replicaOptions returns the options for a replica that starts on host now.
func (r *run) replicaOptions(host string) (opts []replica.Option) {
	r.processes++
	r.recordStart(host)
	opts = append(opts, r.quotaOption(host))
	r.nested = r.dialCallee()
	if r.nested != nil {
		opts = append(opts, replica.WithCallees(r.nested.conn))
	}
	if r.plan.callsItself() {
		r.self = r.dialSelf(host)
		opts = append(opts, replica.WithCallees(r.self))
	}
	if r.plan.Keys != nil {
		opts = append(opts, r.plan.keyOptions()...)
	}
	if r.plan.Shards != nil && r.receivesOneWay() {
		opts = append(opts, replica.WithKey(fullMethod(oneWay), keysField))
	}
	if r.plan.Stock {
		opts = append(opts, replica.WithStockClients(), replica.WithPrincipal(r.plan.principalOf))
		if r.plan.Greedy {
			opts = append(opts, replica.WithMemoryLimit(greedyMemory))
		}
	}
	if r.plan.RecordedPct > 0 {
		opts = append(opts, replica.WithPrimaryOnly(fullMethod(recordedDo)))
	}
	if r.plan.isCold(hostIndex(host)) {
		opts = append(opts, replica.WithPassive(replica.Cold))
	} else if r.isPassive(host) {
		opts = append(opts, replica.WithPassive(replica.Warm))
	}
	if r.plan.Disks != journal.InMemory || r.hasDisk>>hostIndex(host)&1 == 1 {
		disk := r.groupOf(host).disks[hostIndex(host)]
		opts = append(opts, replica.WithJournal(r.withArchive(host, disk.Open())))
	}
	return slices.Concat(opts, r.ordinaryOptions(), r.releaseOptions())
}

func (r *run) isPassive(host string) bool { return r.plan.Passive>>hostIndex(host)&1 == 1 }

// clock returns the host's monotonic clock, with the plan's drift.
func (r *run) clock(host string) func() time.Duration {
	elapsed := clock.Monotonic()
	rate := 1 + r.plan.Drift[strings.TrimRight(host, "x")]
	return func() time.Duration { return time.Duration(float64(elapsed()) * rate) }
}

// dial connects a library client. If the plan has clients dial seeds, their seeds are the replicas
// that the group begins with. Client 1 always reads the store, so that a history has both kinds.
func (r *run) dial(host string) *grpc.ClientConn {
	if !r.plan.DialsSeeds || strings.HasPrefix(host, "client1") {
		return r.cluster.Dial(host, r.dialOptions()...)
	}

	var seeds []string
	for i := range r.plan.Replicas {
		seeds = append(seeds, r.replicaHost(i)+":1")
	}
	return r.cluster.DialSeeds(host, seeds, r.dialOptions()...)
}

// dialOptions disables reconnect jitter, so that runs are reproducible, and measures header sizes.
func (r *run) dialOptions() []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 20 * time.Millisecond, Multiplier: 1.6, MaxDelay: time.Second},
			MinConnectTimeout: 2 * time.Second,
		}),
		grpc.WithStatsHandler(&r.coverage.headers),
	}
}

// makeFinalCalls makes calls from every client after all faults have ended. They must succeed, or
// report the DataLoss that an idle client has not received yet.
func (r *run) makeFinalCalls(healed time.Duration) {
	time.Sleep(r.plan.IdleTime)
	r.awaitAlive(healed + recoveryTimeout)
	var calls sync.WaitGroup
	for i, c := range r.clients {
		calls.Go(func() {
			time.Sleep(time.Duration(i)*1237*time.Microsecond + 211)
			d := newRNG(r.plan.Seed, uint64(10_000+i))
			conn, host, _ := c.current(nil)
			call := func(request Request) {
				r.call(conn, Call{Worker: -1 - i, Host: host, Final: true, Request: request},
					healed+recoveryTimeout+r.plan.IdleTime-r.elapsed())
			}
			if r.plan.Shards != nil {
				r.collectDataLoss(conn, host)
			}
			for k := range finalCalls {
				call(r.plan.request(d, fmt.Sprintf("last%d.%d", i, k), 0))
			}
			if r.plan.ReadPct > 0 {
				call(r.plan.read(d, fmt.Sprintf("last%d.read", i)))
			}
			if r.plan.StreamWorkers > 0 {
				t := StreamCall{Worker: -1 - i, ID: fmt.Sprintf("last%d.chat", i), Host: host, Method: "Chat",
					Final: true}
				r.runStream(conn, t, false, newRNG(r.plan.Seed, uint64(20_000+i)), nil)
			}
		})
	}
	if r.plan.Stock {
		calls.Go(r.makeFinalStockCall)
	}
	calls.Wait()
}

// awaitAlive waits until the group is up and clients have seen that. The registrations of all
// in-sync replicas may have expired during a store partition, and calls fail fast until one is
// renewed.
func (r *run) awaitAlive(until time.Duration) {
	for down := true; down && r.elapsed() < until; {
		down = slices.ContainsFunc(r.groups, func(g *run) bool { return g.cluster.View().IsDown() })
		time.Sleep(10 * time.Millisecond)
	}
}

// failover records a replica's takeover report.
func (r *run) failover(f replica.Failover) {
	r.trace("epoch  %d: %s takes over from %s at %d; %d peers, %d sessions, %d timed out", f.Epoch, f.To, f.From,
		f.FirstOrderNum, f.PeersAnswered, f.SessionsAwaited, f.SessionsTimedOut)
	r.coverage.failover(f)
	r.recordRecovery(f)
	if r.isPassive(f.To) && !r.visiting.Load() {
		r.coverage.add(passiveTookOver, 1)
		r.coverage.add(coldTookOver, boolToInt(r.plan.isCold(hostIndex(f.To))))
	}
	if f.SessionsTimedOut > 0 {
		r.recordAbandonedSessions(f.To, f.ServingAt.Sub(f.ElectedAt))
	}

	// A fault of the store may have removed the registration, which leaves both cases possible.
	self, isRegistered := r.cluster.View().Replica(f.To)
	hasJoined := isRegistered && self.RecoveredFrom == 0

	r.mu.Lock()
	defer r.mu.Unlock()
	r.failovers = append(r.failovers, f)
	if !hasJoined && r.isRestarted[f.To] {
		r.recovered = append(r.recovered, f.Epoch)
	}
	r.isRestarted[f.To] = false
}

// recordStart records that a replica's process starts on host.
func (r *run) recordStart(host string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.isRestarted == nil {
		r.isRestarted = map[string]bool{}
	}
	_, hasRunBefore := r.isRestarted[host]
	r.isRestarted[host] = hasRunBefore
}

// recordPartition records that a partition separates side from all other hosts, including clients.
func (r *run) recordPartition(side []string, length time.Duration) {
	r = cmp.Or(r.root, r)
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.partitions == nil {
		r.partitions = map[string][]span{}
	}
	for _, host := range side {
		r.partitions[host] = append(r.partitions[host], span{r.elapsed(), r.elapsed() + length})
	}
}

// recordAbandonedSessions sets Record.ClientsCutOff if a partition explains why host has just ended
// a takeover of the given length without some of its sessions.
func (r *run) recordAbandonedSessions(host string, length time.Duration) {
	r = cmp.Or(r.root, r)
	r.mu.Lock()
	defer r.mu.Unlock()
	now := r.elapsed()
	if slices.ContainsFunc(r.partitions[host], func(s span) bool { return s.overlaps(now-length, now) }) {
		r.clientsCutOff = true
	}
}

func (r *run) elapsed() time.Duration { return time.Since(cmp.Or(r.root, r).began) }

func (r *run) recordClientExit(host string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.left[host] = true
}

// hosts returns the current names of all hosts on the group's network.
func (r *run) hosts() []string {
	var hosts []string
	for _, g := range cmp.Or(r.root, r).groups {
		for i := range r.plan.Replicas {
			hosts = append(hosts, g.replicaHost(i))
		}
	}
	if r.plan.Shards != nil {
		hosts = append(hosts, moverHost)
	}
	for _, c := range r.clients {
		hosts = append(hosts, c.host())
	}
	if r.first != nil || r.plan.Mutual != nil {
		for i := range r.other().plan.Replicas {
			hosts = append(hosts, r.other().nestedClient(i).host)
		}
	}
	return hosts
}

func (r *run) trace(format string, args ...any) {
	r = cmp.Or(r.root, r)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.events = append(r.events, TraceEvent{r.elapsed(), fmt.Sprintf(format, args...)})
}

// record collects the results of the run.
func (r *run) record(failures *failureRecorder) Record {
	rec := Record{Plan: r.plan, Began: r.began, Problems: failures.all(), Disaster: r.disaster,
		Discarded: r.discarded}
	for _, g := range r.groups {
		g.mu.Lock()
		rec.AcceptedLosses = append(rec.AcceptedLosses, g.losses...)
		rec.Recoveries = append(rec.Recoveries, g.recoveries...)
		g.mu.Unlock()
	}
	if r.nemesis != nil {
		rec.Faults, rec.StalePeriods, rec.Loss = r.nemesis.injected, r.nemesis.stalePeriods, r.nemesis.loss()
		for _, g := range r.groups[1:] {
			rec.Loss = rec.Loss.with(g.nemesis.loss())
		}
	}
	if r.progress != nil {
		rec.Progress = &r.progress.rec
	}
	if r.archive != nil && len(rec.Problems) == 0 {
		rec.Archive = r.archive.record()
	}
	if r.cluster != nil && len(rec.Problems) == 0 {
		for i := range r.plan.Replicas {
			rec.Replicas = append(rec.Replicas, r.dump(i))
			r.coverage.replica(r.cluster.Replica(i).Status())
		}
		for _, g := range r.groups {
			dead, err := g.readDeadCalls()
			if err != nil {
				rec.Problems = append(rec.Problems, fmt.Sprint("cannot read the dead letters: ", err))
			}
			rec.DeadCalls = append(rec.DeadCalls, dead...)
		}
		// The extra entries of these plans would distort the count.
		if p := r.plan; r.second == nil && p.Keys == nil && !p.Stock && p.RecordedPct == 0 && !p.Replace {
			r.coverage.add("a session's end was replicated",
				int(r.cluster.Replica(0).Status().Executed)-len(rec.Replicas[0].Ledger)-
					r.coverage.Counts()["opened session"]-r.coverage.Counts()[retriedOrdered])
		}
		for _, c := range r.clients {
			r.coverage.client(r.cluster.Monitor(c.host()).Stats())
		}
	}
	r.coverage.countDetached()
	r.coverage.add(streamReconnected, r.coverage.Counts()[streamAttempts]-len(r.streams))
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, c := range r.calls {
		r.events = append(r.events, TraceEvent{c.Ended, "call   " + c.String()})
	}
	for _, t := range r.streams {
		r.events = append(r.events, TraceEvent{t.Ended, "stream " + t.String()})
	}
	for _, s := range r.subscriptions {
		r.events = append(r.events, TraceEvent{s.Ended, "stream " + s.String()})
	}
	slices.SortFunc(r.events, func(a, b TraceEvent) int {
		return cmp.Or(cmp.Compare(a.At, b.At), cmp.Compare(a.Text, b.Text))
	})
	rec.Calls = r.calls
	rec.Streams = r.streams
	rec.Subscriptions = r.subscriptions
	rec.Lagging = r.lagging
	rec.KeptEvents = r.keptEvents
	rec.Gone = r.left
	rec.Failovers = r.failovers
	rec.ClientsCutOff = r.clientsCutOff
	rec.Trace = r.events
	rec.Virtual = r.elapsed()
	rec.Coverage = r.coverage
	rec.LeakedHandlers = r.leaked
	rec.StreamMemory = r.streamMemory
	rec.InvalidReplicas = r.invariants.check()
	rec.TakenPlaces = r.takenPlaces
	rec.NegativeAccounts = r.coverage.Counts()[negativeAccount]
	rec.Alive = r.alive
	rec.QuotaLifted = r.lifted
	rec.Moves = maps.Clone(r.moves)
	rec.Disconnects = r.disconnects
	rec.Recovered = r.recovered
	rec.LostAttempts = slices.Clone(r.lostAttempts)
	rec.Ownership = r.ownership
	return rec
}

// dump returns the final state of replica i.
func (r *run) dump(i int) snapshot {
	if state, ok := r.coldStates[i]; ok {
		return state
	}
	if r.plan.Shards != nil {
		return r.dumpShards(i)
	}
	return r.service(r, i).dump(r.cluster.Replica(i).ReadContext(context.Background()))
}

// failureRecorder is a testing.TB that records failures instead of failing the test.
type failureRecorder struct {
	testing.TB
	mu       sync.Mutex
	messages []string
}

func (r *failureRecorder) Errorf(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.messages = append(r.messages, fmt.Sprintf(format, args...))
}

// Fatalf aborts the run with a panic that run.play recovers.
func (r *failureRecorder) Fatalf(format string, args ...any) {
	r.Errorf(format, args...)
	panic(r)
}

func (r *failureRecorder) Fatal(args ...any) { r.Fatalf("%s", fmt.Sprint(args...)) }

func (r *failureRecorder) Logf(format string, args ...any) { r.Errorf(format, args...) }

func (r *failureRecorder) all() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.messages)
}
