package simulation

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// Mutual configures one of two groups that call each other. The plans of both groups have one.
type Mutual struct {
	// CallbackPct is the percentage of the second group's unary writes that also make a one-way
	// call to the first group. It requires Keys.
	CallbackPct int `json:",omitempty"`
	// Lookups adds calls whose handlers read from the other group, which needs a ReadPct.
	Lookups bool `json:",omitempty"`
}

const (
	// otherPrimary is the role of the other group's primary, as a caller of this group. Unlike the
	// role caller, it does not count as a client, so its faults allow no loss of data.
	otherPrimary = "other primary"

	// isolateWithCaller is the fault that leaves a primary with only the other group's primary.
	isolateWithCaller = "isolate with caller"

	// secondGroupDelay is how much later than the first group's plan that of the second one begins.
	secondGroupDelay = 617 * time.Microsecond
)

// drawMutual makes most second groups call the first one too.
func (p *Plan) drawMutual() {
	d := newRNG(p.Seed, 8900)
	s := p.Second
	if s == nil || !d.percent(60) {
		return
	}

	if s.Keys == nil {
		s.useKeys(d)
		s.LogReplay = false
		s.RecordedPct = 0
	}
	if d.percent(30) {
		s.removeClients()
	}
	s.replaceRoles(caller, otherPrimary)
	p.Replace = false // the second group's connections would belong to the replaced group

	p.Mutual = &Mutual{Lookups: true}
	s.Mutual = &Mutual{CallbackPct: oneOf(d, 20, 50, 100), Lookups: s.Clients > 0 && d.percent(50)}
	s.ReadPct = max(s.ReadPct, 20)
	if s.Mutual.Lookups {
		p.ReadPct = max(p.ReadPct, 20)
	}
	p.drawMutualFaults(d)
}

// removeClients makes the calling group the only client, and gives it the clients' network faults.
func (p *Plan) removeClients() {
	p.Clients = 0
	p.Reader = false
	p.Stock = false
	p.Faults = slices.DeleteFunc(p.Faults, func(f Fault) bool { return strings.HasPrefix(f.Kind, "client") })
	p.replaceRoles("client", otherPrimary)
}

// replaceRoles replaces the roles with the given prefix in all faults.
func (p *Plan) replaceRoles(prefix, role string) {
	for _, f := range p.Faults {
		for i, old := range f.Hosts {
			if strings.HasPrefix(old, prefix) {
				f.Hosts[i] = role
			}
		}
	}
}

// drawMutualFaults adds the faults that involve both groups.
func (p *Plan) drawMutualFaults(d rng) {
	newFault := func(kind string, hosts ...string) Fault {
		return Fault{Kind: kind, Hosts: hosts, At: d.between(50*time.Millisecond, p.HealAt),
			For: d.between(20*time.Millisecond, oneOf(d, 300*time.Millisecond, 3*time.Second))}
	}

	// drawSecondGroup has disturbed the calls in the other direction.
	link := newFault(oneOf(d, "drop", "drop", "reset", "slow"), otherPrimary, oneOf(d, "primary", "backup0"))
	link.Mode = oneOf(d, "both", "out", "in")
	link.Extra = d.between(time.Millisecond, 100*time.Millisecond)
	p.Faults = append(p.Faults, link)
	if d.percent(30) {
		p.Rejections = append(p.Rejections, Rejection{At: d.between(0, p.HealAt),
			For: d.between(time.Millisecond, time.Second), Code: codes.Unavailable})
	}

	if d.percent(60) {
		crash := newFault("crash", "primary")
		p.Faults = append(p.Faults, crash)
		crash.At -= secondGroupDelay
		p.Second.Faults = append(p.Second.Faults, crash)
	}

	for _, g := range []*Plan{p, p.Second} {
		if d.percent(50) {
			f := newFault(isolateWithCaller, "primary", otherPrimary)
			f.At = d.between(50*time.Millisecond, p.HealAt/3) // later, the group can rarely fail over at once
			g.Faults = append(g.Faults, f)
		}
		slices.SortStableFunc(g.Faults, func(a, b Fault) int { return cmp.Compare(a.At, b.At) })
	}
}

// isolateWithCaller cuts a primary and a calling process off from the store and all other hosts.
// Those see refused connections, so they elect a successor while the primary still has its lease.
// A read that relied on this lease would be stale.
func (n *nemesis) isolateWithCaller(primary, callerHost string) (heal func()) {
	side := []string{primary, callerHost}
	var replicas, clients []string
	for _, host := range n.r.hosts() {
		switch {
		case slices.Contains(side, host):
		case isReplica(host):
			replicas = append(replicas, host)
		default:
			clients = append(clients, host)
		}
		n.r.recordDisconnect(primary, host)
	}

	// The clients' last writes must become stable first, or every read would wait for them.
	healClients := n.isolate(refuseBoth, side, clients)
	time.Sleep(3 * maxEffectTime)

	healReplicas := n.isolate(refuseBoth, side, replicas)
	disconnect, reconnect := n.storePartition(side)
	disconnect()
	link := n.r.other().storeLinkOf(callerHost)
	link.Partition()

	return func() {
		healClients()
		healReplicas()
		reconnect()
		link.Heal()
	}
}

// other returns the run of the other group, or nil.
func (r *run) other() *run {
	r = cmp.Or(r.root, r)
	return cmp.Or(r.first, r.second)
}

// receivesOneWay reports whether the other group's outbox calls this group.
func (r *run) receivesOneWay() bool {
	if r.first != nil {
		return r.first.plan.Keys != nil
	}
	return r.plan.Mutual != nil
}

// newCluster starts a group of n replicas. A starting replica dials the other group's cluster, so
// a first group that is called back has an empty cluster until the second group runs.
func (r *run) newCluster(t testing.TB, n int, opts []understudytest.Option) *understudytest.Cluster {
	if r.plan.StartsEarlier {
		return r.newEarlierCluster(t, n, opts)
	}
	if r.plan.Mutual == nil {
		return understudytest.New(t, n, r.register, opts...)
	}
	if r.first != nil {
		<-r.first.created.reached
		return understudytest.New(t, n, r.register, opts...)
	}

	r.cluster = understudytest.New(t, 0, r.register, opts...)
	r.created.signal()
	<-r.second.started.reached

	for i := range n {
		r.cluster.Start(r.cluster.AddReplica())
		r.cluster.AwaitInSync(i + 1)
	}
	return r.cluster
}

// dialMutual connects a starting replica to the other group, as the guide recommends. Unlike one
// from Cluster.Dial, the connection has a link to that group's store that a fault can cut.
func (r *run) dialMutual(host string) *grpc.ClientConn {
	to := r.other()
	link := to.cluster.Store().Client(group)
	r.storeLinks.Store(host, link)

	log := cmp.Or(to.log, slog.New(slog.DiscardHandler))
	opts := interceptor.DialOptions(append(to.plan.clientOptions(), transport.WithHandlerCallsOnly(),
		transport.WithStore(link), transport.WithClock(to.clock(host)),
		transport.WithLogger(log.With("client", host)))...)
	opts = append(opts, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(to.cluster.Network().Dialer(host)), grpc.WithStatsHandler(lostAttempts{to}))

	conn, err := grpc.NewClient("replicated://store:1/"+group, append(opts, r.dialOptions()...)...)
	if err != nil {
		r.t.Fatal(err)
	}
	r.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// lostAttempts is a stats.Handler that fills Record.LostAttempts of the called group.
type lostAttempts struct{ to *run }

// isCallKey marks the context of an RPC that carries a call, rather than a session's stream.
type isCallKey struct{}

// TagRPC implements stats.Handler.
func (lostAttempts) TagRPC(ctx context.Context, info *stats.RPCTagInfo) context.Context {
	return context.WithValue(ctx, isCallKey{}, !strings.HasPrefix(info.FullMethodName, "/understudy."))
}

// HandleRPC implements stats.Handler.
func (h lostAttempts) HandleRPC(ctx context.Context, s stats.RPCStats) {
	end, ok := s.(*stats.End)
	if !ok || ctx.Value(isCallKey{}) != true {
		return
	}

	// The connection has broken, or the client has given up the attempt.
	if code := status.Code(end.Error); code == codes.Unavailable || code == codes.Canceled {
		h.to.mu.Lock()
		defer h.to.mu.Unlock()
		h.to.lostAttempts = append(h.to.lostAttempts, h.to.elapsed())
	}
}

// TagConn implements stats.Handler.
func (lostAttempts) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }

// HandleConn implements stats.Handler.
func (lostAttempts) HandleConn(context.Context, stats.ConnStats) {}

// storeLinkOf returns the link that dialMutual has created for host.
func (r *run) storeLinkOf(host string) *memory.Client {
	link, _ := r.storeLinks.Load(host)
	return link.(*memory.Client)
}

// drainCallbacks returns once neither group will call the other again. Both runs call it after
// their workloads. The first group drains first, because its calls cause callbacks.
func (r *run) drainCallbacks() {
	if r.plan.Mutual == nil {
		return
	}
	if r.first == nil {
		r.drained.signal()
		<-r.second.drained.reached
		return
	}

	<-r.first.drained.reached
	r.awaitBackground()
	r.awaitBackground() // for the callbacks of the last timers
	r.drained.signal()
}
