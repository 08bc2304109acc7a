package simulation

import (
	"cmp"
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

// Ordinary configures a service with replica.WithOrdinaryHandlers.
type Ordinary struct {
	DeterministicPct   int  // percentage of keyed calls that use a deterministic method
	DeterministicTimer bool // canceledTimer is deterministic
	// Switches means that only some releases have the option, so that a group can have processes
	// of both kinds. The fault switchRelease changes the release of the processes that start later.
	Switches  bool `json:",omitempty"`
	StartsOff bool `json:",omitempty"` // the first release lacks the option
	// Additions means that switchRelease alternates with a release that declares more instead.
	Additions bool `json:",omitempty"`

	FailurePct  int  `json:",omitempty"` // percentage of writes whose first runs fail; see drawFailures
	MaskIsFirst bool `json:",omitempty"` // maskError precedes the library's interceptor

	FetchPct     int `json:",omitempty"` // percentage of the runs of calls that begin with a Fetch
	GoroutinePct int `json:",omitempty"` // percentage of all runs that start goroutines
}

// switchRelease is the fault that gives the other release to the processes that start later.
const switchRelease = "switch release"

// deterministicDo is the Variant.Method of a keyed method that the option does not cover.
const deterministicDo = "DoDeterministically"

var deterministicDesc = testservice.Describe("simulation.Deterministic",
	unary(deterministicDo, server.do).Key(keysField))

// DrawOrdinary returns a plan with ordinary handlers. Like DrawQuorum, it takes the first suitable
// plan that draw generates from a sequence of seeds.
func DrawOrdinary(seed uint64, live bool, draw func(seed uint64, live bool) Plan) Plan {
	const stride = 1 << 48 // DrawQuorum and drawSecondGroup add smaller numbers
	for ; ; seed += stride {
		// The scope Backup checks that no reply waits for a backup, as that of a run always does.
		if p := draw(seed, live); p.Keys != nil && p.Scope != Backup {
			p.useOrdinaryHandlers()
			return p
		}
	}
}

// useOrdinaryHandlers sets Ordinary in each group with tables.
func (p *Plan) useOrdinaryHandlers() {
	if p.Second != nil && p.Second.Keys != nil {
		p.Second.useOrdinaryHandlers()
	}

	d := newRNG(p.Seed, 14400)
	p.Ordinary = &Ordinary{DeterministicPct: oneOf(d, 0, 10, 40), DeterministicTimer: d.percent(30)}
	if p.Clients > 0 && !p.Hostile && d.percent(30) { // the primary forwards such writes differently
		p.Stock = true
	}

	chain := newRNG(p.Seed, 14401)
	p.Ordinary.FailurePct = oneOf(chain, 10, 30)
	p.Ordinary.MaskIsFirst = chain.percent(50)

	runs := newRNG(p.Seed, 14470)
	p.Ordinary.FetchPct = oneOf(runs, 10, 50, 100)
	p.Ordinary.GoroutinePct = oneOf(runs, 10, 30, 100)

	if !p.canDeploy() {
		return
	}
	if p.StartsEarlier || d.percent(35) {
		p.drawSwitches(d)
	}
}

// canDeploy reports whether the plan can have the restarts of a deployment.
func (p *Plan) canDeploy() bool {
	// Further faults would disable the checks that need a healthy primary or an undisturbed outage.
	mayRestart := !p.OutageOnly && slices.ContainsFunc(p.Faults, Fault.affectsPrimary)
	from, until := p.periodOfFaults()
	return mayRestart && until-from >= 100*time.Millisecond
}

// drawSwitches adds releases that turn the option on or off. Each is deployed to some replicas.
func (p *Plan) drawSwitches(d rng) {
	p.Ordinary.Switches = true
	p.Ordinary.StartsOff = d.percent(50)
	from, until := p.periodOfFaults()
	groups := p.groupCount()

	for range 1 + d.IntN(3) {
		at := d.between(from, until)
		p.Faults = append(p.Faults, Fault{At: at, Kind: switchRelease})
		for range p.Replicas * groups {
			restart := Fault{
				At: d.between(at, until), For: d.between(20*time.Millisecond, 200*time.Millisecond),
				Kind: oneOf(d, "stop", "stop", "crash"), Hosts: []string{oneOf(d, "primary", "backup0")},
				Shard: d.IntN(groups),
			}
			p.Faults = append(p.Faults, restart)
		}
	}
	slices.SortStableFunc(p.Faults, func(a, b Fault) int { return cmp.Compare(a.At, b.At) })
}

// switchRelease injects the fault of that name.
func (n *nemesis) switchRelease() (undo func()) {
	n.r.switches.Add(1)
	return func() {}
}

// hasOrdinaryRelease reports whether a process that starts now has the option.
func (r *run) hasOrdinaryRelease() bool {
	if r.plan.Ordinary == nil {
		return false
	}
	if r.plan.StartsEarlier && (r.cluster == nil || r.cluster.View().Group.Protocol < format.OutcomeProtocol) {
		return false // the replica would refuse to start
	}
	isFirstKind := !r.plan.Ordinary.Switches || r.switches.Load()%2 == 0
	return isFirstKind != r.plan.Ordinary.StartsOff
}

// ordinaryOptions returns the options that Plan.Ordinary adds to a process that starts now.
func (r *run) ordinaryOptions() []replica.Option {
	if !r.hasOrdinaryRelease() {
		return nil
	}

	opts := []replica.Option{replica.WithOrdinaryHandlers(), replica.WithDeterministic(fullMethod(deterministicDo))}
	if r.plan.Ordinary.DeterministicTimer {
		opts = append(opts, replica.WithDeterministic(canceledTimerName))
	}
	return opts
}

// exempt sends r to the deterministic method if its handler makes a writing nested call, which an
// ordinary one cannot.
func (p Plan) exempt(r Request) Request {
	if p.Ordinary != nil && r.Op == "move" && r.Nested != oneWay {
		r.Method = deterministicDo
	}
	return r
}

// interceptedKey marks the context of a call that has passed markIntercepted.
type interceptedKey struct{}

// markIntercepted is a server interceptor whose context value each ordinary handler must receive.
func markIntercepted(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	return next(context.WithValue(ctx, interceptedKey{}, true), req)
}
