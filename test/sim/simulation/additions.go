package simulation

import (
	"cmp"
	"context"
	"fmt"
	"hash/crc32"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

// With Ordinary.Additions, the fault switchRelease alternates between the first release and one
// that adds tables, a timer, a task, a topic and methods. An audit uses each of those once. The run
// ends with the new release, which must then find every audit complete.

const (
	auditCompleted   = "an audit of the new release was completed"
	newMethodCalled  = "a method of the new release was called"
	carriedByBackup  = "an old backup carried rows"
	carriedByPrimary = "an old primary carried rows"
	carriedOverdue   = "an old primary left a timer overdue"
)

// additionEvents lists the events that a long run of plans with additions must cover.
var additionEvents = []string{auditCompleted, newMethodCalled, carriedByBackup, carriedByPrimary, carriedOverdue}

const (
	auditTaskName = "audit task"
	// auditedMark is in the ledger entry of a request that has begun an audit.
	auditedMark = "audited;"
	// auditor is the host that calls the new methods, and begins the IDs of its audits.
	auditor = "auditor"

	auditMethod     = "/simulation.Audits/Audit"
	readAuditMethod = "/simulation.Audits/ReadAudit"
)

var (
	// A row of audits has a word for each step that has committed.
	audits      = understudy.NewTable[*wrapperspb.StringValue]("audits")
	auditLeases = understudy.NewTable[*emptypb.Empty]("audit leases")
	auditEvents = understudy.NewTopic[*wrapperspb.UInt64Value]("audit events", "value", 1)
	auditTimer  = understudy.NewLeaseTimer("audit timer")
	auditTask   = understudy.NewTask[*emptypb.Empty, *emptypb.Empty](auditTaskName, maxTimerDelay)
)

// additionTables has the additions that need no handler.
var additionTables = []understudy.Declaration{audits, auditLeases, auditEvents}

// completeAudit is the result of describeAudits for an audit whose steps have each committed once.
const completeAudit = "call event task timer"

var auditsDesc = testservice.Describe("simulation.Audits",
	testservice.Unary("Audit", (*Service).audit).Key("value..."),
	testservice.Unary("ReadAudit", (*Service).readAudit).ReadOnly().Key("value..."))

// DrawAdditions is like DrawOrdinary, but deploys and rolls back a release with additions.
func DrawAdditions(seed uint64, live bool, draw func(seed uint64, live bool) Plan) Plan {
	const stride = 1 << 56 // DrawOrdinary adds smaller numbers
	for ; ; seed += stride {
		if p := DrawOrdinary(seed, live, draw); p.canDeploy() && p.canAdd() {
			p.Ordinary.Additions = true
			p.drawCanaries(newRNG(p.Seed, 4242))
			return p
		}
	}
}

// drawCanaries makes a backup of each group the primary with the new release, and then ends it and
// rolls it back. The other faults meanwhile restart replicas with the current release.
func (p *Plan) drawCanaries(d rng) {
	from, until := p.periodOfFaults()
	rounds := 1 + d.IntN(1+boolToInt(until-from > 4*time.Second))
	length := (until - from) / time.Duration(rounds)

	for round := range rounds {
		start := from + time.Duration(round)*length
		rollback := start + d.between(length*6/10, length*8/10)
		p.Faults = append(p.Faults, Fault{At: start, Kind: switchRelease}, Fault{At: rollback, Kind: switchRelease})

		for shard := range p.groupCount() {
			downtime := d.between(20*time.Millisecond, 100*time.Millisecond)
			p.Faults = append(p.Faults,
				Fault{At: start + d.between(0, length/20), For: downtime, Kind: "stop", Hosts: []string{"backup0"},
					Shard: shard},
				Fault{At: start + d.between(length/4, length*4/10), Kind: "handover", Hosts: []string{"primary"},
					Mode: "backup0", Shard: shard},
				Fault{At: rollback + d.between(0, length/20), For: downtime, Kind: oneOf(d, "crash", "crash", "stop"),
					Hosts: []string{"primary"}, Shard: shard})
		}
	}
	slices.SortStableFunc(p.Faults, func(a, b Fault) int { return cmp.Compare(a.At, b.At) })
}

// canAdd reports whether the plan's releases may differ in their additions.
func (p *Plan) canAdd() bool {
	// The group would refuse or quarantine the old release, as it must in these cases.
	needsAllHandlers := p.Ordinary.Switches || p.StartsEarlier || p.Keys.Migrations.Count > 0
	// These quarantine replicas on purpose, which would hide a quarantine that additions cause.
	quarantines := p.Upgrade != nil || p.Loads.WrongResume != ""
	hasOneLedger := p.Progress == nil && p.Second == nil
	return hasOneLedger && !needsAllHandlers && !quarantines
}

func (p Plan) hasAdditions() bool { return p.Ordinary != nil && p.Ordinary.Additions }

// hasNewRelease reports whether a process that starts now has the additions.
func (r *run) hasNewRelease() bool { return r.plan.hasAdditions() && r.switches.Load()%2 == 1 }

// registerAdditions turns s into a process of the new release.
func (r *run) registerAdditions(registrar grpc.ServiceRegistrar, s *Service) {
	s.hasAdditions = true
	desc := auditsDesc
	if r.plan.ReadPct == 0 { // see Register
		desc.Methods = desc.Methods[:1]
	}
	registrar.RegisterService(&desc, s)

	// The replicas of a cluster share their argument of replica.Tables, but a mirror has its own.
	if !slices.Contains(r.declared, additionTables[0]) {
		testservice.AddTimers(registrar, additionTables...)
	}

	call := func(context.Context, string, *emptypb.Empty) (*emptypb.Empty, error) { return new(emptypb.Empty), nil }
	done := func(ctx context.Context, key understudy.Path, _, _ *emptypb.Empty) error {
		addAuditStep(ctx, key, "task")
		return nil
	}
	fire := func(ctx context.Context, key understudy.Path) error {
		addAuditStep(ctx, key, "timer")
		return nil
	}
	testservice.AddTimers(registrar, auditTimer.Handle(fire), auditTask.Handle(call, done))
}

func auditKey(cell int, id string) understudy.Path {
	return understudy.Key(understudy.Path(keyOf(cell)), id)
}

// auditRun audits every fourth request that a client has sent to an ordinary handler of the new
// release. It returns the mark for the request's entry.
func (s *Service) auditRun(ctx context.Context, e Entry) string {
	id := e.Request.ID
	if !s.hasAdditions || !e.isRun() || e.Request.isBackground() || crc32.ChecksumIEEE([]byte(id))%4 != 0 {
		return ""
	}
	beginAudit(ctx, auditKey(e.Request.Cell, id))
	return auditedMark
}

func (*Service) audit(ctx context.Context, key *wrapperspb.StringValue) (*emptypb.Empty, error) {
	beginAudit(ctx, understudy.Path(key.GetValue()))
	return new(emptypb.Empty), nil
}

func (*Service) readAudit(ctx context.Context, key *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	row, _ := audits.Get(ctx, understudy.Path(key.GetValue()))
	return row, nil
}

func beginAudit(ctx context.Context, key understudy.Path) {
	delay := time.Duration(crc32.ChecksumIEEE([]byte(key))) % maxTimerDelay
	addAuditStep(ctx, key, "call")
	auditLeases.Put(ctx, key, new(emptypb.Empty), understudy.TTL(delay+time.Millisecond))
	auditEvents.Append(ctx, key, new(wrapperspb.UInt64Value))
	auditTimer.Set(ctx, key, understudy.Now(ctx).Add(delay))
	auditTask.Start(ctx, key, new(emptypb.Empty))
}

func addAuditStep(ctx context.Context, key understudy.Path, step string) {
	row, _ := audits.Get(ctx, key)
	audits.Put(ctx, key, wrapperspb.String(row.GetValue()+step+" "))
}

// describeAudits adds the audits of a cell to state, each as its sorted steps.
func (s *Service) describeAudits(ctx context.Context, cell int, state *snapshot) {
	if !s.hasAdditions {
		return
	}
	if state.audits == nil {
		state.audits = map[understudy.Path]string{}
	}

	for key, row := range audits.Scan(ctx, understudy.Path(keyOf(cell))) {
		steps := strings.Fields(row.GetValue())
		if auditEvents.Last(ctx, key) != 0 {
			steps = append(steps, "event")
		}
		if _, isLeft := auditLeases.Get(ctx, key); isLeft {
			steps = append(steps, "unexpired")
		}
		slices.Sort(steps)
		state.audits[key] = strings.Join(steps, " ")
	}
}

// An auditLog records what happens outside the ledger. The zero value is empty.
type auditLog struct {
	mu          sync.Mutex
	isAccepted  map[understudy.Path]bool // has the key of each call of the new method
	quarantines map[string]string        // the first reason, by host
}

func (l *auditLog) addCall(key understudy.Path, isAccepted bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.isAccepted == nil {
		l.isAccepted = map[understudy.Path]bool{}
	}
	l.isAccepted[key] = isAccepted
}

func (l *auditLog) addQuarantine(host, reason string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.quarantines == nil {
		l.quarantines = map[string]string{}
	}
	if l.quarantines[host] == "" {
		l.quarantines[host] = reason
	}
}

// runAuditor calls the new methods, whichever release is the primary, until stop is closed.
func (r *run) runAuditor(stop <-chan struct{}) {
	conn := r.dial(auditor)
	defer conn.Close()
	for i := 0; r.sleepUnlessStopped(r.plan.Load/40, stop); i++ {
		key := auditKey(i%len(Cells{}), fmt.Sprint(auditor, i))
		request := wrapperspb.String(string(key))
		ctx, cancel := context.WithTimeout(r.ctx, time.Second)
		err := conn.Invoke(ctx, auditMethod, request, new(emptypb.Empty))
		r.coverage.audits.addCall(key, err == nil)
		r.coverage.add(newMethodCalled, boolToInt(err == nil))
		if err == nil && r.plan.ReadPct > 0 {
			_ = conn.Invoke(ctx, readAuditMethod, request, new(wrapperspb.StringValue)) // it may become an entry
		}
		cancel()
	}
}

// watchCarriers samples what the replicas carry, and their quarantines, until the run ends.
func (r *run) watchCarriers() {
	for {
		select {
		case <-r.ctx.Done():
			return
		case <-time.After(50 * time.Millisecond):
		}

		for _, g := range r.groups {
			for i := range r.plan.Replicas {
				s := g.cluster.Replica(i).Status()
				if s.Quarantine != "" {
					r.coverage.audits.addQuarantine(g.replicaHost(i), s.Quarantine)
				}
				if s.Carried != nil {
					r.coverage.add(carriedByBackup, boolToInt(s.Role == replica.RoleBackup))
					r.coverage.add(carriedByPrimary, boolToInt(s.Role == replica.RolePrimary))
					r.coverage.add(carriedOverdue, boolToInt(s.Carried.OverdueTimers > 0))
				}
			}
		}
	}
}

// deployNewRelease restarts the processes of the old release with the new one, one at a time.
func (r *run) deployNewRelease() {
	r.switches.Store(1)
	for _, g := range r.groups {
		for i := range r.plan.Replicas {
			for until := r.elapsed() + recoveryTimeout; !r.service(g, i).hasAdditions; {
				g.cluster.AwaitInSync(r.plan.Replicas)
				r.restartOldRelease(g, i, "stop", until)
			}
		}
	}
}

// checkAudits checks that the old release has lost and repeated nothing of the new one.
func (v *verifier) checkAudits() {
	log := &v.rec.Coverage.audits
	log.mu.Lock()
	defer log.mu.Unlock()
	for host, reason := range log.quarantines {
		v.failf("additions: %s was quarantined: %s", host, reason)
	}

	found := v.rec.Replicas[0].audits
	for i, s := range v.rec.Replicas {
		if !maps.Equal(s.audits, found) {
			v.failf("additions: replica %d has other audits than replica 0", i)
		}
	}

	// An audit commits with its ledger entry, so no loss can separate them.
	required := map[understudy.Path]bool{}
	for _, e := range v.order {
		if strings.Contains(e.Effect, auditedMark) {
			required[auditKey(e.Request.Cell, e.Request.ID)] = true
		}
	}

	// The new method has no ledger entry, so only a run that can lose no reply proves its commit.
	mayLoseReplies := v.rec.Plan.Level != understudy.Stable || v.rec.Loss.Possible || v.rec.Discarded != (span{})
	for key, isAccepted := range log.isAccepted {
		required[key] = isAccepted && !mayLoseReplies
	}

	for key, isRequired := range required {
		if isRequired && found[key] == "" {
			v.failf("additions: the audit %s is lost", key)
		}
	}
	for key, steps := range found {
		if _, isKnown := required[key]; !isKnown || steps != completeAudit {
			v.failf("additions: the audit %s has the steps %q, and was begun: %v", key, steps, isKnown)
		}
	}
	v.rec.Coverage.add(auditCompleted, len(found))
}
