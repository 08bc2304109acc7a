package simulation

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/transport"
)

// Plan describes one run and is generated from a seed. Only the workers' requests are generated
// during the run, each worker using its own random generator.
type Plan struct {
	Seed        uint64
	Liveness    bool // faults end early, calls have no short deadlines, and calls must then succeed
	Level       understudy.Level
	Replicas    int
	Clients     int
	Workers     int // per client
	Workload    string
	Scope       Scope
	Load        time.Duration // how long the workers make calls
	HealAt      time.Duration // when all faults end
	ThinkTime   time.Duration // mean pause between a worker's calls; much shorter near faults
	QuietClient int           // index of a client that rarely calls; -1 for none
	MinInSync   int
	// ReadPct is the chance, in percent, that a call is followed by a read-only call. If it is 0,
	// the service has no read-only method.
	ReadPct          int
	Reader           bool          // adds a client that only reads
	StablePct        int           // percentage of calls raised to Stable
	ShortDeadlinePct int           // percentage of calls with a short deadline
	LargePct         int           // percentage of requests of 50 to 350 kB
	IdleTime         time.Duration // pause before the final calls, so that disconnected sessions expire
	Drift            map[string]float64
	Faults           []Fault
	Hostile          bool `json:",omitempty"` // adds a client that violates the protocol
	// BurstUntil ends a burst of calls at the start of the run, or is 0. See burstPause.
	BurstUntil time.Duration `json:",omitempty"`
	// SizedPct is the percentage of requests, and of replies, that get a size from package sizes.
	SizedPct int `json:",omitempty"`
	// StreamWorkers is the number of workers per client that make streaming calls. If it is 0, the
	// service has no streaming methods.
	StreamWorkers int `json:",omitempty"`
	SlowRecvPct   int `json:",omitempty"` // percentage of stream messages after which the receiver pauses
	CancelPct     int `json:",omitempty"` // percentage of streaming calls that are canceled
	// Passive is a bit mask: replica i is passive if bit i is set.
	Passive int `json:",omitempty"`
	// Cold is the bit mask of the passive replicas that restore their service only at a takeover.
	Cold int `json:",omitempty"`
	// LogReplay makes a service without tables use replica.LogReplay instead of snapshots.
	LogReplay bool `json:",omitempty"`
	// RecordedPct is the percentage of the calls to a service without tables that record writes.
	RecordedPct int `json:",omitempty"`
	// Disks is the durability of the journals. With journals, all replicas may crash at once.
	Disks journal.Durability `json:",omitempty"`
	// Second is the plan of a group that this group's handlers call, or nil.
	Second *Plan `json:",omitempty"`
	// Mutual is set, also in Second, if the two groups call each other.
	Mutual *Mutual `json:",omitempty"`
	// Rejections are the periods in which a called group fails one-way calls.
	Rejections []Rejection `json:",omitempty"`
	// Upgrade is a deployment that follows the faults, or nil.
	Upgrade *Upgrade `json:",omitempty"`
	// Disaster is a loss of the store or of all replicas that follows the faults, or nil.
	Disaster *Disaster `json:",omitempty"`
	// Replace means that an operator replaces a lost group before the workload starts.
	Replace bool `json:",omitempty"`
	// OutageOnly means that the only fault is an outage of the store, so no call may fail.
	OutageOnly bool `json:",omitempty"`
	// Keys makes the service use tables and keys. If nil, the service takes its own snapshots.
	Keys *Keys `json:",omitempty"`
	// Stock adds a client that does not use the library.
	Stock bool `json:",omitempty"`
	// Greedy adds a principal that exceeds its share of memory. It requires Stock.
	Greedy bool `json:",omitempty"`
	// Shards divides the service among several groups, or is nil.
	Shards *Shards `json:",omitempty"`
	// Progress replaces the workload with queues, a lock and sessions, or is nil. It requires Keys.
	Progress *Progress `json:",omitempty"`
	// Subscribers adds live reads of the ledgers, or is nil. It requires Keys.
	Subscribers *Subscribers `json:",omitempty"`
	// Loads adds a restore of a checkpoint, and stream handlers that resume wrongly.
	Loads Loads `json:",omitzero"`
	// Archive uploads the log to a bucket, or is nil. It requires Disks.
	Archive *Archive `json:",omitempty"`
	// Quorum gives the group quorum commit, or is nil. It requires Stable, Sync and a floor.
	Quorum *Quorum `json:",omitempty"`
	// Steady sets the calls while a slow primary or a thin link precedes the other faults, or is
	// nil.
	Steady *Steady `json:",omitempty"`
	// Paced makes a new primary inform its idle clients one by one, as it does with a large fleet.
	Paced bool `json:",omitempty"`
	// TinyWindow makes a primary queue only a few TTLs, and scan for the others, as with millions.
	TinyWindow bool `json:",omitempty"`
	// DialsSeeds makes most library clients find the group through its replicas; see run.dial.
	DialsSeeds bool `json:",omitempty"`
	// StartsEarlier gives the group the first protocol, until the fault activate raises it.
	StartsEarlier bool `json:",omitempty"`
	// Ordinary makes most handlers ordinary and nondeterministic, or is nil. It requires Keys.
	Ordinary *Ordinary `json:",omitempty"`
}

// Scope limits which hosts the faults affect, so that stricter guarantees can be checked.
type Scope string

// The scopes.
const (
	Anything Scope = "anything"
	Replicas Scope = "replicas" // no faults of clients or their links, so no client may receive DataLoss
	Backup   Scope = "backup"   // only one backup and its link to the primary; below Stable no call may be slow
)

// Fault is a fault that starts at At and lasts for For. Hosts holds roles such as "primary",
// "backup0" (the first backup by name) and "client0", which are resolved when the fault starts.
type Fault struct {
	At, For time.Duration
	Kind    string
	Hosts   []string      // the affected roles; for a link, sender and receiver
	K       int           // a message's number, how many of Hosts are isolated, Mbit/s, or see stalls
	Before  bool          // "crash at message": crash before that message is sent
	Extra   time.Duration // a delay, a clock offset, or the age of a restored copy
	Mode    string        // a direction ("both", "out", "in"), an isolation mode, a store key or a successor
	Store   bool          // "partition": Hosts are also disconnected from the store
	Shard   int           `json:",omitempty"` // the index of the group whose replicas the roles name
}

func (f Fault) String() string {
	s := fmt.Sprintf("%v +%v %s %s", f.At, f.For, f.Kind, strings.Join(f.Hosts, " "))
	if f.Shard > 0 {
		s += fmt.Sprint(" in shard ", f.Shard)
	}
	switch f.Kind {
	case "crash at message":
		s += fmt.Sprintf(" k=%d before=%v", f.K, f.Before)
	case "slow", "clock jump", "store slow", "store rollback", staleDirectory, slowDisk, distant:
		s += fmt.Sprintf(" by %v", f.Extra)
	case "keys deleted", "handover", isolateWithReader:
		s += " " + f.Mode
	case stalls:
		s += fmt.Sprintf(" for %v of every %v", f.Extra, f.Extra*time.Duration(f.K+1))
	case lowBandwidth:
		s += fmt.Sprintf(" %s %d Mbit/s", f.Mode, f.K)
	case isolate:
		s += fmt.Sprintf(": the first %d, %s", f.K, f.Mode)
	case "partition", "drop":
		s += fmt.Sprintf(" %s store=%v", f.Mode, f.Store)
	}
	return s
}

// affectsClients reports whether the fault involves a client. A calling group counts as one.
func (f Fault) affectsClients() bool {
	return slices.ContainsFunc(f.Hosts, func(h string) bool { return strings.HasPrefix(h, "client") || h == caller })
}

func (p Plan) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "seed %d: liveness=%v %v replicas=%d clients=%d workers=%d %s scope=%s load=%v heal=%v think=%v "+
		"quiet=%d min=%d reads=%d%% reader=%v stable=%d%% short_deadline=%d%% large=%d%% idle=%v hostile=%v "+
		"stream_workers=%d slow_recv=%d%% cancel=%d%% passive=%b disks=%v\n",
		p.Seed, p.Liveness, p.Level, p.Replicas, p.Clients, p.Workers, p.Workload, p.Scope, p.Load,
		p.HealAt, p.ThinkTime, p.QuietClient, p.MinInSync, p.ReadPct, p.Reader, p.StablePct, p.ShortDeadlinePct,
		p.LargePct, p.IdleTime, p.Hostile,
		p.StreamWorkers, p.SlowRecvPct, p.CancelPct, p.Passive, p.Disks)
	if p.StartsEarlier {
		b.WriteString("  starts with the first protocol\n")
	}
	if p.TinyWindow && p.Keys != nil {
		b.WriteString("  tiny window of TTLs\n")
	}
	if p.DialsSeeds {
		b.WriteString("  clients dial seeds\n")
	}
	for _, h := range p.hosts() {
		if d := p.Drift[h]; d != 0 {
			fmt.Fprintf(&b, "  %s's clock is off by %+.1f %%\n", h, 100*d)
		}
	}
	for _, f := range p.Faults {
		fmt.Fprintf(&b, "  %v\n", f)
	}
	if p.Cold != 0 || p.LogReplay || p.RecordedPct > 0 {
		fmt.Fprintf(&b, "  cold=%b log_replay=%v recorded=%d%%\n", p.Cold, p.LogReplay, p.RecordedPct)
	}
	if p.BurstUntil > 0 {
		fmt.Fprintf(&b, "  burst until %v\n", p.BurstUntil)
	}
	if p.SizedPct > 0 {
		fmt.Fprintf(&b, "  sized=%d%%\n", p.SizedPct)
	}
	if p.Replace {
		b.WriteString("  replace the group first\n")
	}
	if p.Disaster != nil {
		fmt.Fprintf(&b, "  disaster %+v\n", *p.Disaster)
	}
	if p.Keys != nil {
		fmt.Fprintf(&b, "  keys %+v\n", *p.Keys)
	}
	if p.Ordinary != nil {
		fmt.Fprintf(&b, "  ordinary handlers %+v\n", *p.Ordinary)
	}
	if p.Shards != nil {
		fmt.Fprintf(&b, "  shards %+v\n", *p.Shards)
	}
	if p.Progress != nil {
		fmt.Fprintf(&b, "  progress %+v\n", *p.Progress)
	}
	if p.Subscribers != nil {
		fmt.Fprintf(&b, "  subscribers %+v\n", *p.Subscribers)
	}
	fmt.Fprintf(&b, "  loads %+v\n", p.Loads)
	if p.Archive != nil {
		fmt.Fprintf(&b, "  archive %+v\n", *p.Archive)
	}
	if p.Quorum != nil {
		fmt.Fprintf(&b, "  quorum commit %+v\n", *p.Quorum)
	}
	if p.Steady != nil {
		fmt.Fprintf(&b, "  steady calls %+v\n", *p.Steady)
	}
	if p.hasRaces() {
		b.WriteString("  reads that race with keyed writes\n")
	}
	if p.Stock {
		b.WriteString("  a stock client\n")
		if p.Greedy {
			b.WriteString("  a greedy principal\n")
		}
	}
	if p.Upgrade != nil {
		fmt.Fprintf(&b, "  upgrade %+v\n", *p.Upgrade)
	}
	if p.Mutual != nil {
		fmt.Fprintf(&b, "  mutual %+v\n", *p.Mutual)
	}
	for _, f := range p.Rejections {
		fmt.Fprintf(&b, "  rejection %+v\n", f)
	}
	if p.Second != nil {
		fmt.Fprintf(&b, "second group: %v", p.Second)
	}
	return b.String()
}

func (p Plan) hosts() []string {
	var hosts []string
	for i := range p.Replicas {
		hosts = append(hosts, fmt.Sprintf("replica%d", i))
	}
	for i := range p.Clients {
		hosts = append(hosts, fmt.Sprintf("client%d", i))
	}
	return hosts
}

func (p Plan) initialCells() Cells {
	if p.Workload == "bank" {
		return Cells{initialBalance, initialBalance, initialBalance, initialBalance}
	}
	return Cells{}
}

// maxDrift keeps the ratio between the fastest and the slowest clock within the primary lease's
// safety margin: 1.04/0.96 < 1.1.
const maxDrift = 0.04

// rng is a seeded random generator.
type rng struct{ *rand.Rand }

func newRNG(seed, stream uint64) rng { return rng{rand.New(rand.NewPCG(seed, stream))} }

func (d rng) between(from, to time.Duration) time.Duration {
	return from + time.Duration(d.Int64N(int64(to-from)))
}

func (d rng) percent(p int) bool { return d.IntN(100) < p }

func oneOf[T any](d rng, from ...T) T { return from[d.IntN(len(from))] }

// Draw generates the plan for a seed. live selects a liveness run.
func Draw(seed uint64, live bool) Plan {
	p := drawLedgerPlan(seed, live)
	p.drawProgress()
	p.drawSubscribers()
	p.drawLoads()
	p.drawArchive()
	p.drawMutual()
	p.drawActivation()
	return p
}

// drawLedgerPlan generates a plan without Progress.
func drawLedgerPlan(seed uint64, live bool) Plan {
	p := draw(seed, live)
	if d := newRNG(seed, 15); p.Scope != Backup && !p.Hostile && d.percent(20) {
		p.drawSecondGroup(d)
	}
	p.drawIsolation(newRNG(seed, 20))
	p.stallBackups()
	p.addSlowDisk()
	p.drawPrologue()
	p.addStaleDirectories()
	if d := newRNG(seed, 28); p.Scope != Backup && !p.Hostile && p.Second == nil && d.percent(30) {
		p.drawUpgrade(d)
	}
	p.drawOutage(newRNG(seed, 301))
	p.drawKeys()
	p.drawStock()
	if d := newRNG(seed, 3200); p.Scope != Backup && !p.Hostile && !p.OutageOnly && p.Upgrade == nil && d.percent(20) {
		p.drawShards(d)
	}
	p.drawRejections(newRNG(seed, 3600))
	p.drawStateModes()
	p.drawOperations()
	p.drawFinalize(newRNG(seed, 7100))
	p.drawGreedy()
	p.drawQuota()
	p.drawSizes()
	p.drawBandwidth()
	p.drawQuorum()
	p.drawSlowReplica()
	p.Paced = newRNG(seed, 11200).percent(50)
	p.TinyWindow = newRNG(seed, 13410).percent(50)
	p.DialsSeeds = newRNG(seed, 12600).percent(40)
	return p
}

// draw generates the plan of a single group.
func draw(seed uint64, live bool) Plan {
	d := newRNG(seed, 1)
	p := Plan{
		Seed: seed, Liveness: live,
		Level:    oneOf(d, understudy.Reflected, understudy.Direct, understudy.Stable),
		Replicas: oneOf(d, 3, 3, 3, 3, 3, 3, 2, 4, 4, 5),
		Clients:  2 + d.IntN(3),
		Workers:  oneOf(d, 1, 1, 2, 3),
		Workload: oneOf(d, "counter", "register", "bank"),
		Scope:    oneOf(d, Anything, Anything, Anything, Anything, Replicas, Replicas, Backup),
		Load: oneOf(d, d.between(500*time.Millisecond, 2*time.Second), d.between(2*time.Second, 4*time.Second),
			d.between(4*time.Second, 7*time.Second)),
		QuietClient: -1, MinInSync: 1,
		Drift: map[string]float64{},
	}
	p.ThinkTime = p.Load * time.Duration(p.Clients*p.Workers) / time.Duration(50+d.IntN(150))
	if d.percent(30) {
		p.QuietClient = d.IntN(p.Clients)
	}
	if p.Replicas > 2 && d.percent(10) {
		p.MinInSync = 2
	}
	p.HealAt = p.Load
	if live {
		p.HealAt = p.Load * 2 / 3
	}
	if p.Level != understudy.Stable {
		p.StablePct = oneOf(d, 0, 0, 30)
	}
	if !live && p.Scope != Backup {
		p.ShortDeadlinePct = oneOf(d, 0, 10, 30)
	}
	p.LargePct = oneOf(d, 0, 0, 0, 0, 2)
	if d.percent(3) {
		p.IdleTime = 35 * time.Second
	}
	if d.percent(50) {
		for _, h := range p.hosts() {
			p.Drift[h] = (2*d.Float64() - 1) * maxDrift
		}
	}
	n := 1 + d.IntN(5)
	if !live {
		n += d.IntN(6)
	}
	for range n {
		f := p.fault(d)
		if k := len(p.Faults); k > 0 && d.percent(40) { // coincide with another fault
			other := p.Faults[d.IntN(k)]
			f.At = max(0, min(p.HealAt-1,
				oneOf(d, other.At, other.At, other.At+other.For)+d.between(-2*time.Millisecond, 20*time.Millisecond)))
		}
		p.Faults = append(p.Faults, f)
		// Pause the primary with replies in flight and resume it after a failover, so that clients
		// must reject replies whose lease has expired.
		if f.Kind == "partition" && f.Mode == "both" && d.percent(40) {
			p.Faults = append(p.Faults,
				Fault{At: f.At + d.between(time.Millisecond, 450*time.Millisecond),
					For: d.between(time.Second, 5*time.Second), Kind: "pause", Hosts: []string{"primary"}})
		}
		if f.Kind == "crash" && p.Scope == Anything && d.percent(15) { // a client dies with the replica
			p.Faults = append(p.Faults,
				Fault{At: f.At + d.between(0, time.Millisecond), For: f.For, Kind: "client crash",
					Hosts: []string{p.client(d)}})
		}
	}
	d = newRNG(seed, 2)
	p.ReadPct = oneOf(d, 0, 20, 40, 40, 70)
	p.Reader = p.ReadPct > 0 && d.percent(70)
	if p.Scope == Anything && d.percent(30) {
		p.drawDetachedSession(d)
	}
	if p.Scope == Anything && p.HealAt > 2400*time.Millisecond && d.percent(15) {
		p.drawStaleReader(d)
	}
	if seed%5 == 0 && p.Scope != Backup {
		p.drawEnvironmentFaults(newRNG(seed, 4))
		if d := newRNG(seed, 5); d.percent(50) {
			p.Hostile = true
			if d.percent(40) { // the hostile client is the only fault
				p.Faults = nil
			}
		}
	}
	if d := newRNG(seed, 7); d.percent(60) {
		p.drawStreams(d)
	}
	if d := newRNG(seed, 9); p.Scope != Backup && d.percent(40) {
		p.drawHandovers(d)
	}
	if d := newRNG(seed, 11); p.Scope != Backup && d.percent(30) {
		p.Passive = 1 + d.IntN(1<<p.Replicas-1)
	}
	if d := newRNG(seed, 13); p.Scope != Backup && d.percent(35) {
		p.drawDiskFaults(d)
	}
	slices.SortFunc(p.Faults, func(a, b Fault) int { return cmp.Compare(a.At, b.At) })
	return p
}

// drawStreams adds streaming calls to the workload.
func (p *Plan) drawStreams(d rng) {
	p.StreamWorkers, p.CancelPct = oneOf(d, 1, 1, 2), oneOf(d, 0, 10, 30)
	if p.Scope != Backup && !p.Hostile { // no slow receivers in plans that check latency
		p.SlowRecvPct = oneOf(d, 0, 2, 10)
	}
}

// drawDetachedSession partitions a client from one or all backups until they detach its session.
// That is immediate if the connections are reset, and takes seconds if traffic is only dropped. The
// primary then crashes or is isolated with that client, so that a backup takes over without it.
func (p *Plan) drawDetachedSession(d rng) {
	var faults []Fault
	client := p.readerOrClient(d)
	backups := []string{fmt.Sprintf("backup%d", d.IntN(p.Replicas-1))}
	if d.percent(50) {
		backups = nil
		for i := range p.Replicas - 1 {
			backups = append(backups, fmt.Sprintf("backup%d", i))
		}
	}
	at := d.between(50*time.Millisecond, max(p.HealAt/2, 60*time.Millisecond))
	long := d.between(time.Second, 5*time.Second)
	mode := oneOf(d, "both", "both", "out", "in")
	then := at + d.between(5*time.Millisecond, long)
	for _, b := range backups {
		faults = append(faults, Fault{At: at, For: long, Kind: "drop", Hosts: []string{client, b}, Mode: mode})
	}
	if p.HealAt-at < 3*time.Second || d.percent(50) {
		for _, b := range backups {
			faults = append(faults, Fault{At: at + time.Millisecond, Kind: "reset", Hosts: []string{client, b}})
		}
		if d := newRNG(p.Seed, 3); d.percent(50) { // fail the primary before backups have the last entries
			then = at + time.Millisecond + d.between(300*time.Microsecond, 10*time.Millisecond)
		}
	}
	f := Fault{At: then, For: d.between(20*time.Millisecond, 2*time.Second), Hosts: []string{"primary", client}}
	f.Kind = oneOf(d, "crash", "crash at message", "partition", "partition", "none")
	switch f.Kind {
	case "crash":
		f.Hosts = f.Hosts[:1]
	case "crash at message":
		f.K, f.Before = 1+d.IntN(40), d.percent(50)
	case "partition":
		f.Mode, f.Store, f.For = "both", true, d.between(time.Second, 5*time.Second)
		p.removeOverlapping(f)
	}
	if f.Kind != "none" {
		faults = append(faults, f)
	}
	p.Faults = append(p.Faults, faults...)
}

// removeOverlapping removes the faults that overlap with f in time.
func (p *Plan) removeOverlapping(f Fault) {
	p.Faults = slices.DeleteFunc(p.Faults, func(other Fault) bool {
		return other.At+other.For > f.At-100*time.Millisecond && other.At < f.At+f.For
	})
}

// readerOrClient returns the role of the read-only client, or of a random client if there is none.
func (p Plan) readerOrClient(d rng) string {
	if p.Reader {
		return fmt.Sprintf("client%d", p.Clients)
	}
	return p.client(d)
}

// drawStaleReader isolates a client and the primary from the other hosts and the store, for longer
// than a takeover waits for a disconnected client (the lease plus its margin). Any read that the
// old primary served after that would be stale.
func (p *Plan) drawStaleReader(d rng) {
	client := p.readerOrClient(d)
	f := Fault{At: d.between(50*time.Millisecond, p.HealAt-2200*time.Millisecond),
		For: d.between(2200*time.Millisecond, 5*time.Second), Kind: "partition", Hosts: []string{"primary",
			client}, Mode: "both", Store: true}
	p.removeOverlapping(f)
	p.Faults = append(p.Faults, f)
	for i := range p.Replicas - 1 {
		p.Faults = append(p.Faults,
			Fault{At: f.At + time.Microsecond, Kind: "reset", Hosts: []string{client, fmt.Sprintf("backup%d", i)}})
	}
}

// thinkTime returns a worker's pause before its next call. Pauses are very short around the start
// and end of each fault, so that calls are likely to be in flight then.
func (p Plan) thinkTime(d rng, now time.Duration, client, calls int) time.Duration {
	const around, few = 3 * time.Millisecond, 60
	if now < p.BurstUntil {
		return p.burstPause(d, now, client)
	}
	if p.Steady.covers(now) {
		return p.steadyPause(d, now)
	}
	rest := d.between(p.ThinkTime/2, p.ThinkTime*3/2)
	if pause, isNear := p.thinkTimeOfDeposedReader(d, now, rest); isNear {
		return pause
	}
	if client == p.QuietClient {
		return 10 * rest
	}
	if calls > few*len(p.Faults) {
		return rest
	}
	for _, f := range p.Faults {
		for _, at := range []time.Duration{f.At, f.At + f.For} {
			switch {
			case now > at-around && now < at+2*around:
				return d.between(20*time.Microsecond, 500*time.Microsecond)
			case now < at && now+rest > at-around:
				rest = at - around - now + d.between(0+1, time.Millisecond)
			}
		}
	}
	return rest
}

// fault returns a random fault.
func (p Plan) fault(d rng) Fault {
	f := Fault{
		At: d.between(50*time.Millisecond, p.HealAt),
		For: oneOf(d, d.between(time.Millisecond, 50*time.Millisecond),
			d.between(50*time.Millisecond, 1500*time.Millisecond), d.between(1500*time.Millisecond, 5*time.Second)),
	}
	backup := fmt.Sprintf("backup%d", d.IntN(p.Replicas-1))
	replica := oneOf(d, "primary", backup)
	if p.Scope == Backup {
		p.backupFault(d, &f)
		return f
	}
	anyone := func() string { return replica }
	if p.Scope == Anything {
		anyone = func() string { return oneOf(d, replica, p.client(d)) }
	}
	if p.Scope == Anything && d.percent(12) { // isolate the primary with one or two clients
		f.Kind, f.Mode, f.Store, f.For = "partition", "both", d.percent(50),
			d.between(500*time.Millisecond, 5*time.Second)
		f.Hosts = []string{"primary", p.client(d)}
		if other := p.client(d); other != f.Hosts[1] && d.percent(30) {
			f.Hosts = append(f.Hosts, other)
		}
		return f
	}
	f.Kind = oneOf(d, "crash", "crash", "crash", "crash at message", "crash at message", "pause", "pause", "partition",
		"partition",
		"drop", "drop", "slow", "reset", "reset", "store down", "store partition", "late commit", "client")
	switch f.Kind {
	case "crash":
		f.Hosts = []string{oneOf(d, "primary", "primary", backup)}
		f.For = max(f.For, 20*time.Millisecond)
	case "crash at message":
		f.Hosts = p.link(d, "primary")
		f.For = max(f.For, 20*time.Millisecond)
		f.K, f.Before = 1+d.IntN(40), d.percent(50)
	case "pause":
		f.Hosts = []string{anyone()}
	case "partition":
		f.Mode, f.Store = oneOf(d, "both", "both", "out", "in"), d.percent(50)
		f.Hosts = []string{replica}
		if p.Scope == Anything { // put some clients on the replica's side
			for i := range p.Clients {
				if d.percent(40) {
					f.Hosts = append(f.Hosts, fmt.Sprintf("client%d", i))
				}
			}
		}
	case "drop", "reset", "slow":
		f.Hosts, f.Mode = p.link(d, anyone()), oneOf(d, "both", "out")
		f.Extra = oneOf(d, d.between(100*time.Microsecond, 5*time.Millisecond),
			d.between(5*time.Millisecond, 300*time.Millisecond))
	case "store partition", "late commit":
		f.Hosts = []string{replica}
	case "client":
		if p.Scope == Replicas {
			f.Kind = "crash"
			f.Hosts = []string{"primary"}
			break
		}
		f.Kind, f.Hosts = oneOf(d, "client crash", "client crash", "client close"), []string{p.client(d)}
	}
	return f
}

func (p Plan) client(d rng) string { return fmt.Sprintf("client%d", d.IntN(p.Clients)) }

// link returns a link between end and a random other host, in a random direction.
func (p Plan) link(d rng, end string) []string {
	other := fmt.Sprintf("backup%d", d.IntN(p.Replicas-1))
	switch {
	case p.Scope == Anything && !strings.HasPrefix(end, "client") && d.percent(50):
		other = p.client(d)
	case strings.HasPrefix(end, "client"):
		other = oneOf(d, "primary", other)
	case other == end:
		other = "primary"
	}
	if d.percent(50) {
		return []string{other, end}
	}
	return []string{end, other}
}

// backupFault sets f to a random fault of one backup or of its link to the primary.
func (p Plan) backupFault(d rng, f *Fault) {
	f.Kind, f.Hosts, f.Mode = oneOf(d, "crash", "drop", "slow", "reset"), []string{"backup0", "primary"},
		oneOf(d, "both", "out")
	f.Extra = d.between(time.Millisecond, 300*time.Millisecond)
	switch {
	case f.Kind == "crash":
		f.Hosts = f.Hosts[:1]
		f.For = max(f.For, 20*time.Millisecond)
	case d.percent(50):
		slices.Reverse(f.Hosts)
	}
}

// load returns the load that the primaries assume. It keeps some seeds in one mode, and makes the
// others switch in the middle of sessions, calls and failovers.
func (p Plan) load() fakeload.Func {
	if p.BurstUntil > 0 { // multiplexed calls have no headers
		return fakeload.Quiet
	}
	d := newRNG(p.Seed, 3800)
	return oneOf(d, fakeload.Quiet, fakeload.Quiet, fakeload.Busy, fakeload.Crowded,
		fakeload.Flapping(d.between(200*time.Microsecond, 3*time.Millisecond)),
		fakeload.Flapping(d.between(3*time.Millisecond, 30*time.Millisecond)),
		fakeload.Flapping(d.between(30*time.Millisecond, time.Second)))
}

// clientOptions makes the clients of some seeds fan out at any load.
func (p Plan) clientOptions() []transport.Option {
	if newRNG(p.Seed, 3801).percent(20) {
		return []transport.Option{transport.WithFanOut()}
	}
	return nil
}
