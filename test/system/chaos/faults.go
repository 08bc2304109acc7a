//go:build linux

package chaos

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// A faultKind is a type of fault. inject returns a description of the injected fault, or "" if it
// does not apply at the moment.
type faultKind struct {
	name   string
	weight int // relative probability; 0 means only when selected by name
	inject func(context.Context, *phase) (detail string, err error)
}

// sparesReplicas reports whether this kind of fault must cause no failover or eviction.
func (k faultKind) sparesReplicas() bool {
	return strings.HasPrefix(k.name, "etcd") || strings.HasPrefix(k.name, "client") && k.name != clientAndPrimary &&
		k.name != clientIsolated ||
		k.name == keysDeleted || k.name == duplicateStarted
}

var kinds = []faultKind{
	{"primary killed", 5, func(ctx context.Context, p *phase) (string, error) {
		return p.killReplica(ctx, p.primary(), nil)
	}},
	{"backup killed", 4, func(ctx context.Context, p *phase) (string, error) {
		return p.killReplica(ctx, p.backup(), nil)
	}},
	{"primary stopped", 4, func(_ context.Context, p *phase) (string, error) { return p.stopNode(p.primary()) }},
	{"backup stopped", 3, func(_ context.Context, p *phase) (string, error) { return p.stopNode(p.backup()) }},
	{"client killed", 2, func(_ context.Context, p *phase) (string, error) { return p.killClient(p.client()), nil }},
	{"client stopped", 2, func(_ context.Context, p *phase) (string, error) { return p.stopNode(p.client()) }},
	{clientAndPrimary, 3, func(ctx context.Context, p *phase) (string, error) {
		if x := p.client(); x != nil {
			return p.killReplica(ctx, p.primary(), x)
		}
		return "", nil
	}},
	{"primaries of both groups killed", 5, killBoth},
	{"partition of two sets", 4, func(_ context.Context, p *phase) (string, error) {
		return p.partition(p.twoSets(p.w.hosts()))
	}},
	{"primary cut off from backups", 3, partitionFromBackups},
	{"primary cut off from etcd", 3, partitionFromEtcd},
	{"replica cut off from all", 3, func(_ context.Context, p *phase) (string, error) {
		r := p.replica()
		return p.partition([]string{r}, others(p.w.hosts(), r))
	}},
	{clientIsolated, 3, isolateClientWithPrimary},
	{etcdPartitioned, 2, func(_ context.Context, p *phase) (string, error) {
		return p.partition(p.twoSets(etcdHosts))
	}},
	{"one-way drop", 5, oneWay},
	{"connections reset", 4, resetConnections},
	{clockStepped, 5, stepClock},
	{"etcd node killed", 2, func(_ context.Context, p *phase) (string, error) {
		return p.loseEtcd(p.etcdNode(), true)
	}},
	{"etcd node stopped", 2, func(_ context.Context, p *phase) (string, error) {
		return p.loseEtcd(p.etcdNode(), false)
	}},
	{"etcd leader killed", 2, func(ctx context.Context, p *phase) (string, error) {
		return p.loseEtcd(p.etcdLeader(ctx), true)
	}},
	{"etcd leader stopped", 2, func(ctx context.Context, p *phase) (string, error) {
		return p.loseEtcd(p.etcdLeader(ctx), false)
	}},
	{"etcd quorum lost", 3, loseQuorum},
	{"etcd emptied", 2, emptyEtcd},
	{"etcd restored", 3, restoreEtcd},
	{keysDeleted, 3, deleteKeys},
	{"primary killed, an etcd node hangs", 2, stopEtcdAndKill},
	{duplicateStarted, 3, startDuplicate},
	{"replica terminated", 4, terminate},
	{"address reused", 2, reuseAddress},
	{"connections half-open", 3, makeHalfOpen},
	{"all replicas killed", 4, killAll},
	{"disk full", 5, fillDisk},
	{"disk slow", 4, injectDiskFault(slowDisk)},
	{"disk hangs", 4, injectDiskFault(hungDisk)},
	{"disk fails", 4, injectDiskFault(failingDisk)},
}

const (
	clockStepped     = "clock stepped"
	etcdPartitioned  = "etcd partitioned"
	clientAndPrimary = "client killed with the primary"
	clientIsolated   = "client left with the primary"
	keysDeleted      = "keys deleted"
	duplicateStarted = "twin started"
)

// kindsByName returns the named kinds or, if names is empty, all kinds with a nonzero weight.
func kindsByName(names []string) ([]faultKind, error) {
	var selected []faultKind
	for _, name := range names {
		i := slices.IndexFunc(kinds, func(k faultKind) bool { return k.name == name })
		if i < 0 {
			return nil, fmt.Errorf("unknown fault %q", name)
		}
		k := kinds[i]
		k.weight = max(1, k.weight)
		selected = append(selected, k)
	}
	if len(names) == 0 {
		selected = slices.DeleteFunc(slices.Clone(kinds), func(k faultKind) bool { return k.weight == 0 })
	}
	return selected, nil
}

// draw picks a random kind according to the weights.
func draw(rng *rand.Rand, kinds []faultKind) faultKind {
	sum := 0
	for _, k := range kinds {
		sum += k.weight
	}
	at := rng.IntN(sum)
	for _, k := range kinds {
		at -= k.weight
		if at < 0 {
			return k
		}
	}
	panic("unreachable")
}

// pick returns a random node that satisfies ok, or nil.
func (p *phase) pick(nodes []*node, ok func(*node) bool) *node {
	nodes = slices.DeleteFunc(slices.Clone(nodes), func(n *node) bool { return !ok(n) })
	if len(nodes) == 0 {
		return nil
	}
	return nodes[p.rng.IntN(len(nodes))]
}

func (p *phase) primary() *node {
	primary, err := p.group.primary()
	if err != nil {
		return nil
	}
	return primary
}

func (p *phase) backup() *node {
	primary := p.primary()
	return p.pick(p.group.replicas, func(n *node) bool { return n.isRunning() && n != primary })
}

func (p *phase) client() *node { return p.pick(p.group.clients, (*node).isRunning) }

// replica returns the host of a random replica, running or not.
func (p *phase) replica() string { return p.group.replicas[p.rng.IntN(len(p.group.replicas))].host }

// killReplica kills r together with client, which may be nil. It suspends r while it checks the
// in-sync set, and spares the last in-sync replica unless the group can recover from disk.
func (p *phase) killReplica(ctx context.Context, r, client *node) (string, error) {
	if r == nil {
		return "", nil
	}
	if err := r.stop(); err != nil {
		return "", err
	}
	if !p.allowLoss(ctx, r) {
		return "", r.resume()
	}
	detail := r.host + " is killed"
	if client != nil {
		detail = fmt.Sprintf("%s and %s are killed", client.host, r.host)
		client.kill()
		p.clientKilled = true
	}
	p.markReplicaImpaired(r.host)
	r.kill()
	return detail, nil
}

// killBoth kills the primaries of the calling group and the downstream group.
func killBoth(ctx context.Context, p *phase) (string, error) {
	if len(p.w.groups) < 2 {
		return "", nil
	}
	var killed []string
	for _, p.group = range p.w.groups {
		detail, err := p.killReplica(ctx, p.primary(), nil)
		if err != nil {
			return "", err
		}
		if detail != "" {
			killed = append(killed, detail)
		}
	}
	return strings.Join(killed, ", "), nil
}

// allowLoss reports whether the group can survive the loss of r: another in-sync replica is alive,
// or the group can recover from disk. In the latter case it marks the group as down for this phase.
func (p *phase) allowLoss(ctx context.Context, r *node) bool {
	if p.w.etcdStale { // the in-sync set in etcd is unreliable
		return false
	}
	s, err := r.group.read(ctx)
	others := err == nil && slices.ContainsFunc(r.group.replicas, func(n *node) bool {
		now, ok := s.Replica(n.host)
		return n != r && n.process != nil && !n.diskFaulty && ok && s.IsInSync(now.Member)
	})
	if !others && r.group.isDurable() {
		r.group.outage.begin(process.Now())
		return true
	}
	return others
}

func (p *phase) killClient(x *node) string {
	if x == nil {
		return ""
	}
	x.kill()
	p.clientKilled = true
	return x.host + " is killed"
}

func (p *phase) stopNode(n *node) (string, error) {
	if n == nil {
		return "", nil
	}
	p.markImpaired(n.host)
	return n.host + " is stopped", n.stop()
}

// markImpaired records that a host is suspended, or that its connections are half-open.
func (p *phase) markImpaired(host string) {
	if slices.Contains(clientHosts, host) && p.clientImpairedAt == 0 {
		p.clientImpairedAt = process.Now()
	}
	if slices.Contains(replicaHosts, host) {
		p.markReplicaImpaired(host)
	}
}

// markReplicaImpaired records a fault of the replica on host.
func (p *phase) markReplicaImpaired(host string) {
	p.replicaImpaired = true
	if p.impairedAt == nil {
		p.impairedAt = map[string]time.Duration{}
	}
	if _, ok := p.impairedAt[host]; !ok {
		p.impairedAt[host] = process.Now()
	}
}

// drop discards traffic in the given directions.
func (p *phase) drop(pairs []pair) error {
	p.recordCuts(pairs, process.Now())
	p.dropped = append(p.dropped, pairs...)
	return p.w.net.drop(pairs)
}

// recordCuts records the loss of the given directions. It leaves impairedAt alone, because the
// processes at both ends still work.
func (p *phase) recordCuts(pairs []pair, at time.Duration) {
	for _, d := range pairs {
		p.cuts = append(p.cuts, cut{d, at})

		endsAt := func(hosts []string) bool { return slices.Contains(hosts, d.from) || slices.Contains(hosts, d.to) }
		if endsAt(replicaHosts) {
			p.replicaImpaired = true
		}
		if endsAt(clientHosts) && !endsAt(etcdHosts) && p.clientImpairedAt == 0 {
			p.clientImpairedAt = at
		}
	}
}

// partition drops all traffic between two sets of hosts.
func (p *phase) partition(a, b []string) (string, error) {
	return fmt.Sprintf("%s | %s", strings.Join(a, " "), strings.Join(b, " ")),
		p.drop(append(directions(a, b), directions(b, a)...))
}

func directions(from, to []string) (pairs []pair) {
	for _, f := range from {
		for _, t := range to {
			pairs = append(pairs, pair{f, t})
		}
	}
	return pairs
}

func others(hosts []string, but ...string) []string {
	return slices.DeleteFunc(slices.Clone(hosts), func(h string) bool { return slices.Contains(but, h) })
}

// twoSets randomly splits hosts into two non-empty sets.
func (p *phase) twoSets(hosts []string) (a, b []string) {
	hosts = slices.Clone(hosts)
	p.rng.Shuffle(len(hosts), func(i, j int) { hosts[i], hosts[j] = hosts[j], hosts[i] })
	n := 1 + p.rng.IntN(len(hosts)-1)
	return slices.Sorted(slices.Values(hosts[:n])), slices.Sorted(slices.Values(hosts[n:]))
}

func partitionFromBackups(_ context.Context, p *phase) (string, error) {
	r := p.primary()
	if r == nil {
		return "", nil
	}
	return p.partition([]string{r.host}, others(hosts(p.group.replicas), r.host))
}

func partitionFromEtcd(_ context.Context, p *phase) (string, error) {
	r := p.primary()
	if r == nil {
		return "", nil
	}
	return p.partition([]string{r.host}, etcdHosts)
}

// isolateClientWithPrimary partitions the primary and one client from all other hosts.
func isolateClientWithPrimary(_ context.Context, p *phase) (string, error) {
	r := p.primary()
	x := p.client()
	if r == nil || x == nil {
		return "", nil
	}
	return p.partition([]string{r.host, x.host}, others(p.w.hosts(), r.host, x.host))
}

// oneWay drops traffic from one set of hosts to another, but not the reverse.
func oneWay(_ context.Context, p *phase) (string, error) {
	a, b := p.twoSets(p.w.hosts())
	if p.rng.IntN(2) == 0 { // a single link to or from a replica
		r := p.replica()
		rest := others(p.w.hosts(), r)
		a, b = []string{r}, []string{rest[p.rng.IntN(len(rest))]}
		if p.rng.IntN(2) == 0 {
			a, b = b, a
		}
	}
	return fmt.Sprintf("%s -> %s", strings.Join(a, " "), strings.Join(b, " ")), p.drop(directions(a, b))
}

// resetConnections resets every connection of a replica, or those to one host.
func resetConnections(_ context.Context, p *phase) (string, error) {
	r := p.replica()
	with := others(p.w.hosts(), r)
	if p.rng.IntN(2) == 0 {
		i := p.rng.IntN(len(with))
		with = with[i : i+1]
	}
	for _, h := range with {
		if err := p.w.net.reset(r, h); err != nil {
			return "", err
		}
	}
	return fmt.Sprintf("%s with %s", r, strings.Join(with, " ")), nil
}

// stepClock moves the wall clock of a replica or client by up to a minute in either direction,
// until the phase heals.
func stepClock(ctx context.Context, p *phase) (string, error) {
	n := p.pick(slices.Concat(p.group.replicas, p.group.clients), (*node).isRunning)
	if p.rng.IntN(2) == 0 {
		n = p.primary()
	}
	if n == nil {
		return "", nil
	}
	off := time.Duration(p.rng.IntN(int(time.Second)))
	if p.rng.IntN(2) == 0 {
		off *= 60
	}
	if p.rng.IntN(2) == 0 {
		off = -off
	}
	n.clockSkewed = true
	return fmt.Sprintf("%s by %v", n.host, off.Round(time.Millisecond)), n.stepClock(ctx, off)
}

func (p *phase) etcdNode() *node { return p.pick(p.w.etcds, (*node).isRunning) }

// etcdLeader returns etcd's Raft leader, or nil.
func (p *phase) etcdLeader(ctx context.Context) *node {
	for _, n := range p.w.etcds {
		if !n.isRunning() {
			continue
		}
		ctx, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
		s, err := p.w.etcd.Status(ctx, "http://"+p.w.net.addr(n.host)+":2379")
		cancel()
		if err == nil && s.Leader == s.Header.MemberId {
			return n
		}
	}
	return nil
}

// loseEtcd kills or suspends an etcd node, unless that would lose the quorum.
func (p *phase) loseEtcd(n *node, kill bool) (string, error) {
	if n == nil || slices.ContainsFunc(p.w.etcds, func(n *node) bool { return !n.isRunning() }) {
		return "", nil
	}
	if kill {
		n.kill()
		return n.host + " is killed", nil
	}
	return n.host + " is stopped", n.stop()
}

// loseQuorum kills or suspends two or three etcd nodes for longer than the primary lease.
func loseQuorum(_ context.Context, p *phase) (string, error) {
	if slices.ContainsFunc(p.w.etcds, func(n *node) bool { return !n.isRunning() }) {
		return "", nil
	}
	nodes := slices.Clone(p.w.etcds)
	p.rng.Shuffle(len(nodes), func(i, j int) { nodes[i], nodes[j] = nodes[j], nodes[i] })
	var detail []string
	for _, n := range nodes[:2+p.rng.IntN(2)] {
		if p.rng.IntN(2) == 0 {
			n.kill()
			detail = append(detail, n.host+" is killed")
			continue
		}
		if err := n.stop(); err != nil {
			return "", err
		}
		detail = append(detail, n.host+" is stopped")
	}
	p.hold = max(p.hold, primaryLease+time.Duration(200+p.rng.IntN(2800))*time.Millisecond)
	return strings.Join(detail, ", "), nil
}
