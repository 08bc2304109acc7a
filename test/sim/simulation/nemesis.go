package simulation

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// nemesis injects the plan's faults. Its methods run on the run's main goroutine, except for
// onWrite, which the network calls.
type nemesis struct {
	r               *run
	undo            []func() // one for each injected fault
	injected        int
	storePartitions []int // per replica, the active faults that disconnect it from the store

	paused sync.Map // has the hosts that a fault "pause" holds

	*sharedFaults                          // its mu guards the fields below
	crashed       []bool                   // by replica index
	gone          map[election.Member]bool // crashed incarnations, which the store may still list
	holding       bool                     // a store transaction is being delayed
	trap          *trap
	disks         disks
}

// sharedFaults is the state that the nemeses of a service's groups share.
type sharedFaults struct {
	mu           sync.Mutex
	original     *originalStore // non-nil while the store is stale
	stalePeriods []stalePeriod  // when the store was stale
}

func newNemesis(r *run, shared *sharedFaults) *nemesis {
	n := r.plan.Replicas
	return &nemesis{r: r, crashed: make([]bool, n), storePartitions: make([]int, n),
		sharedFaults: shared, gone: map[election.Member]bool{},
		disks: disks{lost: map[election.Member]bool{}, pending: make([]string, n), runs: make([]process, n)}}
}

// trap crashes a replica after a given number of messages on a link.
type trap struct {
	victim int
	link   simnet.Link
	left   int
	before bool
	fired  chan struct{}
}

type event struct {
	at time.Duration
	do func()
}

// injectAll starts and ends the plan's faults on schedule, and returns at Plan.HealAt.
func (n *nemesis) injectAll() {
	var events []event
	add := func(at time.Duration, do func()) {
		i, _ := slices.BinarySearchFunc(events, at, func(e event, at time.Duration) int {
			if e.at <= at {
				return -1
			}
			return 1
		})
		events = slices.Insert(events, i, event{at, do})
	}
	for _, f := range n.r.plan.Faults {
		var old *storeBackup
		target := n.r.groups[f.Shard].nemesis
		if f.Kind == "store rollback" {
			add(f.At-f.Extra, func() { old = n.backup() })
		}
		if f.Kind == staleDirectory {
			add(f.At-f.Extra, target.snapshotDisks)
		}
		add(f.At, func() {
			undo := target.inject(f, old)
			if undo == nil {
				return
			}
			n.injected++
			n.r.coverage.add("fault: "+f.Kind, 1)
			once := sync.OnceFunc(undo)
			n.undo = append(n.undo, once)
			add(f.At+f.For, func() {
				n.r.trace("end    %s %v", f.Kind, f.Hosts)
				once()
			})
		})
	}
	for len(events) > 0 {
		e := events[0]
		if e.at >= n.r.plan.HealAt {
			break
		}
		events = events[1:]
		time.Sleep(e.at - n.r.elapsed())
		e.do()
	}
	time.Sleep(n.r.plan.HealAt - n.r.elapsed())
}

// heal ends all faults, restarts crashed replicas and waits until the group is up.
func (n *nemesis) heal() {
	n.r.trace("heal")
	for _, g := range n.r.groups {
		g.nemesis.setTrap(nil)
	}
	n.restoreStore() // before any replica restarts
	for _, undo := range slices.Backward(n.undo) {
		undo()
	}
	n.r.awaitAlive(n.r.elapsed() + recoveryTimeout)
	n.r.alive = n.r.elapsed()
}

// inject starts a fault. It returns a function that ends it, or nil if the fault was skipped.
func (n *nemesis) inject(f Fault, old *storeBackup) (undo func()) {
	hosts := make([]string, len(f.Hosts))
	for i, role := range f.Hosts {
		hosts[i] = n.host(role)
	}
	n.r.trace("fault  %v: %v", f, hosts)
	c := n.r.cluster
	switch f.Kind {
	case "disk hangs", "disk full":
		return n.injectDiskFault(hostIndex(hosts[0]), f.Kind)
	case "crash", "stop", "power cut", "disk lost", "disk fails":
		return n.crash(hostIndex(hosts[0]), f.Kind)
	case slowDisk:
		return n.slowDownDisk(hostIndex(hosts[0]), f.Extra)
	case staleDirectory:
		return n.restoreDisks(hosts)
	case "crash at message":
		return n.crashAt(f, simnet.Link{From: hosts[0], To: hosts[1]}, n.host("primary"))
	case "pause":
		n.paused.Store(hosts[0], true)
		c.Network().Pause(hosts[0])
		nested := n.r.nestedClientOf(hosts[0])
		nested.inject((*simnet.Network).Pause)
		disconnect, reconnect := n.storePartition(hosts[:1])
		disconnect()
		return func() {
			n.paused.Delete(hosts[0])
			c.Network().Resume(hosts[0])
			nested.inject((*simnet.Network).Resume)
			reconnect()
		}
	case "partition":
		return n.partition(f, hosts)
	case "drop":
		return n.drop(f.Mode, hosts[:1], hosts[1:])
	case isolate:
		return n.isolate(f.Mode, hosts[:f.K], hosts[f.K:])
	case isolateWithReader:
		return n.isolateWithReader(f.Mode, hosts[0], hosts[1])
	case isolateWithCaller:
		return n.isolateWithCaller(hosts[0], hosts[1])
	case "slow":
		link := simnet.Link{From: hosts[0], To: hosts[1]}
		c.Network().Slow(link, f.Extra)
		return func() { c.Network().Slow(link, 0) }
	case distant:
		return n.moveAway(hosts[0], f.Extra)
	case stalls:
		return n.stallRepeatedly(f, hosts[0])
	case switchQuorum:
		return n.switchQuorumCommit()
	case switchRelease:
		return n.switchRelease()
	case activate:
		return n.activateProtocol()
	case lowBandwidth:
		return n.limitBandwidth(f, hosts)
	case "reset":
		n.r.recordDisconnect(hosts[0], hosts[1])
		c.Network().Reset(hosts[0], hosts[1])
		return func() {}
	case "store down":
		c.Store().SetDown(true)
		return func() { c.Store().SetDown(false) }
	case "store partition":
		disconnect, reconnect := n.storePartition(hosts)
		disconnect()
		return reconnect
	case "late commit":
		return n.delayCommit(hostIndex(hosts[0]))
	case "store emptied", "store rollback", "keys deleted":
		return n.damageStore(f, old)
	case "store slow", "store hangs", "clock jump":
		return n.injectEnvFault(f, hosts)
	case "handover":
		return n.handOver(hostIndex(hosts[0]), f.Mode)
	case "client crash", "client close":
		return n.r.clients[hostIndex(f.Hosts[0])].leave(f.Kind == "client close")
	default:
		panic("simulation: unknown fault " + f.Kind)
	}
}

// host returns the host that currently has the role.
func (n *nemesis) host(role string) string {
	primary := n.view().Primary.Name
	switch {
	case role == "primary":
		return primary
	case role == caller, role == otherPrimary:
		other := n.r.other()
		return other.nestedClientOf(other.nemesis.view().Primary.Name).host
	case strings.HasPrefix(role, "client"):
		return n.r.clients[hostIndex(role)].host()
	}
	k := hostIndex(role)
	for i := range n.r.plan.Replicas {
		name := n.r.replicaHost(i)
		if name == primary {
			continue
		}
		if k == 0 {
			return name
		}
		k--
	}
	return primary
}

// hostIndex returns the number in a host name or role, such as 2 for "replica2".
func hostIndex(name string) (i int) {
	_, _ = fmt.Sscanf(strings.TrimLeft(name, "abcdefghijklmnopqrstuvwxyz-"), "%d", &i)
	return i
}

// mayCrash reports whether replica i is running and the group can survive its crash, because it has
// disks or another live in-sync replica. While a transaction is delayed, the future in-sync set is
// unknown. n.mu must be held.
func (n *nemesis) mayCrash(i int) bool {
	return !n.crashed[i] && (n.r.plan.Disks != journal.InMemory || !n.holding && n.hasOtherInSync(i))
}

// mayStop reports whether the group keeps its state if an eviction that replica i has already sent
// commits during its graceful stop. n.mu must be held.
func (n *nemesis) mayStop(i int) bool {
	m := n.r.env[n.r.replicaHost(i)].evicting.Load()
	return m == nil || n.r.plan.Disks != journal.InMemory || n.hasOtherInSync(i, *m...)
}

// hasOtherInSync reports whether a replica other than i and the excluded members is alive, in-sync
// and registered. During a rollback of the store it must also have seen the latest epoch, unless
// the group has passed that epoch in the older store. n.mu must be held.
func (n *nemesis) hasOtherInSync(i int, excluded ...election.Member) bool {
	view := n.lockedView()
	return slices.ContainsFunc(view.InSync, func(m election.Member) bool {
		if n.original != nil && n.original.unaware[m] && n.r.cluster.View().Epoch <= view.Epoch {
			return false
		}
		k := hostIndex(m.Name)
		r, ok := view.Replica(m.Name)
		return k != i && !n.crashed[k] && !n.gone[m] && ok && r.Member == m && !slices.Contains(excluded, m)
	})
}

// recordCrash marks replica i as crashed. n.mu must be held.
func (n *nemesis) recordCrash(i int) {
	n.crashed[i] = true
	n.r.recordDisconnect(n.r.replicaHost(i), "")
	if was := &n.disks.runs[i]; was.ended == 0 || n.r.elapsed() >= was.began+maxUnsynced {
		was.ended = n.r.elapsed()
	}
	if !n.hasOtherInSync(i) {
		n.disks.allDown = true
		n.disks.lossWindows = append(n.disks.lossWindows, n.r.elapsed()-maxUnwritten)
	}
	for _, m := range n.incarnations(i) {
		n.gone[m] = true
	}
}

// incarnations returns the incarnations of replica i that the store lists. n.mu must be held.
func (n *nemesis) incarnations(i int) (members []election.Member) {
	view := n.lockedView()
	name := n.r.replicaHost(i)
	for _, m := range view.InSync {
		if m.Name == name {
			members = append(members, m)
		}
	}
	if r, ok := view.Replica(name); ok {
		members = append(members, r.Member)
	}
	return members
}

// crash terminates replica i with the given kind of fault, of which only "stop" is graceful. It
// returns a function that restarts the replica, or nil if the fault was skipped.
func (n *nemesis) crash(i int, kind string) func() {
	serving := n.isServing()
	n.mu.Lock()
	may := n.mayCrash(i) && (kind != "disk lost" || n.mayLoseDisk(i, serving)) && (kind != "stop" || n.mayStop(i))
	if may {
		n.recordDiskFault(i, kind)
		n.recordCrash(i)
	}
	n.mu.Unlock()
	if !may {
		n.r.trace("      skipped: the replica is already down, or the group needs its state")
		return nil
	}
	if kind == "disk fails" { // Serve returns once another replica can serve
		n.r.disks[i].Break()
		return func() { n.restart(i) }
	}
	if kind != "stop" {
		n.kill(i)
	}
	n.stopAsync(i)
	return func() { n.restart(i) }
}

// stopAsync stops replica i in the background, because its goroutines take a while to exit.
func (n *nemesis) stopAsync(i int) {
	r := n.r.cluster.Replica(i)
	before := n.r.cluster.View()
	nested := n.r.nestedClient(i)
	closeArchive := n.r.archiveCloser(i)
	n.r.group.Go(func() {
		defer closeArchive()
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		_ = r.Stop(ctx)
		nested.inject((*simnet.Network).Kill)
		now := n.r.cluster.View()
		if before.Primary.Name == n.r.replicaHost(i) && now.Epoch > before.Epoch && now.FirstOrderNum > 0 {
			n.r.coverage.add(handedOverOnStop, 1)
		}
	})
}

func (n *nemesis) isCrashed(i int) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.crashed[i]
}

func (n *nemesis) restart(i int) {
	n.restoreStoreBeforeStart()
	n.reap(i)
	n.r.coverage.replica(n.r.cluster.Replica(i).Status())
	n.r.cluster.Start(i)
	n.r.copies.track(i, n.r.cluster.Replica(i))
	n.mu.Lock()
	defer n.mu.Unlock()
	n.crashed[i] = false
	n.disks.runs[i].began = n.r.elapsed()
}

// crashAt arranges for the primary to crash at message f.K on link. It returns nil if another such
// crash is pending.
func (n *nemesis) crashAt(f Fault, link simnet.Link, primary string) func() {
	t := &trap{victim: hostIndex(primary), link: link, left: f.K, before: f.Before, fired: make(chan struct{})}
	n.mu.Lock()
	armed := n.trap != nil
	n.mu.Unlock()
	if armed {
		return nil
	}
	n.setTrap(t)
	return func() {
		n.setTrap(nil)
		select {
		case <-t.fired:
			n.stopAsync(t.victim)
			n.restart(t.victim)
		default:
		}
	}
}

func (n *nemesis) setTrap(t *trap) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.trap = t
}

// onWrite is called for every network write. It triggers the crash that crashAt arranged once
// enough messages have passed.
func (n *nemesis) onWrite(l simnet.Link, _ int) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	t := n.trap
	if t == nil || l != t.link {
		return false
	}
	t.left--
	if t.left > 0 {
		return false
	}
	n.trap = nil
	if !n.mayCrash(t.victim) {
		return false
	}
	n.recordCrash(t.victim)
	n.r.trace("trap   %s crashes at a message on %v, before=%v", n.r.replicaHost(t.victim), l, t.before)
	close(t.fired)
	if t.before {
		n.kill(t.victim)
		return true
	}
	go n.kill(t.victim)
	return false
}

// partition separates the hosts in side from all other hosts.
func (n *nemesis) partition(f Fault, side []string) func() {
	var rest []string
	for _, h := range n.r.hosts() {
		if !slices.Contains(side, h) {
			rest = append(rest, h)
		}
	}
	n.r.recordPartition(side, f.For)
	heal := n.drop(f.Mode, side, rest)
	if !f.Store {
		return heal
	}
	disconnect, reconnect := n.storePartition(side)
	disconnect()
	return func() {
		heal()
		reconnect()
	}
}

// drop discards traffic from side to rest (mode "out"), from rest to side ("in"), or both.
func (n *nemesis) drop(mode string, side, rest []string) func() {
	var links []simnet.Link
	for _, a := range side {
		for _, b := range rest {
			if mode != "in" {
				links = append(links, simnet.Link{From: a, To: b})
			}
			if mode != "out" {
				links = append(links, simnet.Link{From: b, To: a})
			}
		}
	}
	for _, l := range links {
		n.r.cluster.Network().Partition(l)
	}
	return func() {
		for _, l := range links {
			n.r.recordDisconnect(l.From, l.To) // Heal closes the connections
			n.r.cluster.Network().Heal(l)
		}
	}
}

// storePartition returns functions that disconnect the replicas among hosts from the store and
// reconnect them. A replica stays disconnected if it has crashed or another fault still applies.
func (n *nemesis) storePartition(hosts []string) (start, heal func()) {
	each := func(by int, do func(i int)) func() {
		return func() {
			for _, h := range hosts {
				if !isReplica(h) {
					continue
				}
				i := hostIndex(h)
				n.storePartitions[i] += by
				if (n.storePartitions[i] > 0) == (by > 0) && !n.isCrashed(i) {
					do(i)
				}
			}
		}
	}
	return each(1, func(i int) { n.r.cluster.Link(i).Partition() }),
		each(-1, func(i int) { n.r.cluster.Link(i).Heal() })
}

// delayCommit delays the next store transaction of replica i, which sees an unknown outcome.
func (n *nemesis) delayCommit(i int) func() {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.holding || n.crashed[i] {
		return nil
	}
	n.holding = true
	release := n.r.cluster.Link(i).HoldNext()
	return func() {
		release()
		n.mu.Lock()
		defer n.mu.Unlock()
		n.holding = false
	}
}
