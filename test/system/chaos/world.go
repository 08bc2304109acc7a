//go:build linux

package chaos

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/cluster"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// Host names. Replicas and etcd nodes are named after their hosts. A killed client is replaced by a
// new one on the same host.
var (
	etcdHosts    = []string{"etcd1", "etcd2", "etcd3"}
	replicaHosts = []string{"a", "b", "c", "d", "e", "f"} // the last three form the second group
	clientHosts  = []string{"x", "y", "z"}                // z calls the second group, if there is one
)

// seededHost is the client that finds its group through seeds. The others read etcd.
const seededHost = "y"

func allHosts() []string { return slices.Concat(etcdHosts, replicaHosts, clientHosts) }

// Ports are fixed, so that a restarted replica keeps its addresses.
const (
	replicaPort = "7000"
	peerPort    = "7001"
)

// callTimeout is long enough that only a hang exceeds it.
const callTimeout = 30 * time.Second

// The race detector multiplies the CPU time of each call and of each byte. If the load saturates
// the machine, a joiner gets no more CPU time than the primary, and replays its backlog hardly
// faster than that grows. Its return then takes tens of seconds. These constants lighten the load.
const (
	racePauseFactor    = 4
	raceBytesPerSecond = 1 << 20 // of one caller's padding
)

// drawLoad returns a random workload for one phase. On average it does not saturate two cores.
func drawLoad(rng *rand.Rand) ledger.Load {
	l := ledger.Load{Callers: 1 + rng.IntN(8), Pause: time.Duration(1+rng.IntN(30)) * time.Millisecond,
		Deadline: callTimeout, Chats: 1}
	switch rng.IntN(6) {
	case 0:
		l.Padding = rng.IntN(20_000)
	case 1: // large enough to be sent in several chunks
		l.Callers, l.Padding = 1, rng.IntN(600_000)
	}

	if process.HasRaceDetector {
		l.Pause = racePauseFactor*l.Pause + time.Duration(l.Padding)*time.Second/raceBytesPerSecond
	}
	return l
}

// A node is a host and its process. Fields not guarded by world.mu belong to the goroutine that
// injects faults.
type node struct {
	w           *world
	group       *group // nil for etcd
	host        string
	args        []string         // further flags of a ledger process
	process     *process.Process // nil while killed
	child       *ledger.Process  // control interface of process; nil for etcd
	stopped     bool
	clockSkewed bool
	started     int // number of processes started

	foreign *ledger.Process // another group's replica at this node's address, or nil
	diskFault

	// Guarded by world.mu:
	status     replica.Status  // replicas only
	wasPrimary bool            // at some time since forgetRoles
	ledger     *cluster.Ledger // clients only: the current process's history
	reads      []ledger.Call   // clients only
}

// A world is the cluster for one scenario: etcd and one or two groups with their clients.
type world struct {
	net network
	rng *rand.Rand
	scenario
	bin  string // directory of the binaries
	dir  string // for logs and etcd's data
	etcd *clientv3.Client

	etcds, replicas, clients []*node  // across all groups
	groups                   []*group // the first group's handlers call the second

	phases        int  // number of phases started
	savedIn       int  // phase that last took the "earlier" etcd backup, or 0
	etcdStale     bool // etcd's data is wrong; the "newest" etcd backup has the correct data
	foreignGroups int  // number of groups started by reuseAddress

	mu sync.Mutex // guards the statuses and ledgers that the processes report

	unmasked   int // DataLoss errors without a double fault
	mismatches int // comparisons in which replicas differed
	undone     int // fully replicated calls that were later lost or moved
	gone       int // phases with an unwarranted failover or eviction
}

// newWorld starts all processes and waits until the replicas are in sync. The caller must call
// close, even after an error.
func newWorld(
	ctx context.Context, net network, rng *rand.Rand, s scenario, bin, dir string,
) (*world, error) {
	w := &world{net: net, rng: rng, scenario: s, bin: bin, dir: dir}
	w.etcds = w.nodes(nil, etcdHosts)
	w.assignGroups()
	return w, w.start(ctx)
}

// start starts the processes of all nodes and waits until the replicas are in sync.
func (w *world) start(ctx context.Context) error {
	if err := os.MkdirAll(w.dir, 0o755); err != nil {
		return err
	}
	if w.disks != "" {
		if err := w.mountDisks(); err != nil {
			return err
		}
	}
	for _, n := range w.etcds { // a node is not ready until there is a quorum
		if err := n.launch(); err != nil {
			return err
		}
	}
	for _, n := range w.etcds {
		if err := n.process.AwaitStart(ctx, recoveryTimeout); err != nil {
			return err
		}
	}
	var err error
	if w.etcd, err = election.Dial(strings.Split(w.endpoints(), ","), nil, "", ""); err != nil {
		return err
	}
	for _, g := range w.groups {
		g.store = election.NewEtcd(w.etcd, g.name)
		for i, n := range g.replicas {
			if err := n.start(ctx); err != nil {
				return err
			}
			if i == 0 { // the first replica creates the group
				checkPrimary := func() error { _, err := g.primary(); return err }
				if err := process.Poll(ctx, recoveryTimeout, checkPrimary); err != nil {
					return err
				}
			}
		}
	}
	if err := process.Poll(ctx, recoveryTimeout, func() error { return w.checkHealthy(ctx) }); err != nil {
		return err
	}
	for _, n := range w.clients {
		if err := n.start(ctx); err != nil {
			return err
		}
	}
	return nil
}

// assignGroups divides the replica and client hosts among the groups.
func (w *world) assignGroups() {
	g := &group{w: w, name: "chaos"}
	w.groups = []*group{g}
	g.replicas, g.clients = w.nodes(g, replicaHosts[:3]), w.nodes(g, clientHosts)
	if w.second {
		downstream := &group{w: w, name: "downstream", caller: g, replicas: w.nodes(nil, replicaHosts[3:])}
		g.clients, downstream.clients = g.clients[:2], g.clients[2:]
		for _, n := range slices.Concat(downstream.replicas, downstream.clients) {
			n.group = downstream
		}
		w.groups = append(w.groups, downstream)
	}
	for _, g := range w.groups {
		w.replicas = append(w.replicas, g.replicas...)
		w.clients = append(w.clients, g.clients...)
	}
}

// seeds returns the client addresses of the group's replicas, separated by commas.
func (g *group) seeds() string {
	var addrs []string
	for _, n := range g.replicas {
		addrs = append(addrs, g.w.net.addr(n.host)+":"+replicaPort)
	}
	return strings.Join(addrs, ",")
}

func (w *world) nodes(g *group, hosts []string) (nodes []*node) {
	for _, h := range hosts {
		nodes = append(nodes, &node{w: w, group: g, host: h})
	}
	return nodes
}

// ledgers returns the ledgers of all clients. It requires mu.
func (w *world) ledgers() (all []*cluster.Ledger) {
	for _, g := range w.groups {
		all = append(all, g.ledgers...)
	}
	return all
}

// hosts returns the hosts that this scenario uses.
func (w *world) hosts() []string { return hosts(slices.Concat(w.etcds, w.replicas, w.clients)) }

func hosts(nodes []*node) (names []string) {
	for _, n := range nodes {
		names = append(names, n.host)
	}
	return names
}

// checkHealthy returns an error unless all replicas of all groups are in sync.
func (w *world) checkHealthy(ctx context.Context) error {
	for _, g := range w.groups {
		if err := g.checkHealthy(ctx); err != nil {
			return err
		}
	}
	return nil
}

// dumpStacks makes all replicas and clients log their goroutines and exit.
func (w *world) dumpStacks() {
	for _, n := range slices.Concat(w.replicas, w.clients) {
		if n.isRunning() {
			n.process.Quit()
		}
	}
}

// close kills every process and reports races, panics and journal corruption found in the logs.
func (w *world) close() error {
	for _, n := range slices.Concat(w.clients, w.replicas, w.etcds) {
		if n.process != nil {
			n.process.KillAndWait()
		}
		if n.foreign != nil {
			n.foreign.KillAndWait()
		}
	}
	err := w.searchLogs()
	if w.disks != "" {
		err = errors.Join(err, w.unmountDisks())
	}
	if w.etcd != nil {
		err = errors.Join(err, w.etcd.Close())
	}
	return err
}

func (w *world) searchLogs() (found error) {
	for _, h := range hosts(slices.Concat(w.replicas, w.clients)) {
		path := filepath.Join(w.dir, h+".log")
		log, err := os.Open(path)
		if errors.Is(err, os.ErrNotExist) { // the process never started
			continue
		}
		if err != nil {
			return err
		}
		lines := bufio.NewReader(log)
		for {
			line, err := lines.ReadString('\n')
			for _, bad := range []string{"WARNING: DATA RACE", "panic: ", "fatal error: "} {
				if strings.HasPrefix(line, bad) {
					// The report includes the stack, because CI does not keep the logs.
					stack, _ := lines.Peek(lines.Size()) // a shorter log ends with EOF
					found = errors.Join(found, fmt.Errorf("%s contains %q, followed by:\n%s", path, line, stack))
				}
			}
			if strings.Contains(line, "journal is corrupt and was set aside") {
				found = errors.Join(found, fmt.Errorf("%s reports a corrupt journal: %s", path, line))
			}
			if err != nil { // EOF
				break
			}
		}
		log.Close()
	}
	return found
}

func (w *world) endpoints() string {
	var e []string
	for _, h := range hosts(w.etcds) {
		e = append(e, w.net.addr(h)+":2379")
	}
	return strings.Join(e, ",")
}

func (n *node) isEtcd() bool    { return slices.Contains(etcdHosts, n.host) }
func (n *node) isReplica() bool { return slices.Contains(replicaHosts, n.host) }
func (n *node) isClient() bool  { return slices.Contains(clientHosts, n.host) }

// launch starts the node's process without waiting for it to be ready.
func (n *node) launch() error {
	log, err := os.OpenFile(filepath.Join(n.w.dir, n.host+".log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	n.started++
	argv := n.w.net.on(n.host)
	binary := func(name string) string { return filepath.Join(n.w.bin, name) }
	switch addr := n.w.net.addr(n.host); {
	case n.isEtcd():
		var nodes []string
		for _, h := range hosts(n.w.etcds) {
			nodes = append(nodes, fmt.Sprintf("%s=http://%s:2380", h, n.w.net.addr(h)))
		}
		argv = append(argv, binary("etcd"), "-dir", filepath.Join(n.w.dir, n.host+".data"), "-name", n.host,
			"-addr", addr+":2379", "-peer", addr+":2380", "-nodes", strings.Join(nodes, ","), "-tick", "30",
			"-election", "300")
		n.process, err = process.Start(spec(n.host, argv, log))
	case n.isReplica():
		n.setStatus(&replica.Status{})
		argv = append(argv, binary("ledger"), "replica", "-etcd", n.w.endpoints(), "-via", n.w.net.via(n.host),
			"-group", n.group.name, "-name", n.host, "-host", addr, "-port", replicaPort, "-peer-port", peerPort,
			"-level", n.w.level.String())
		argv = append(argv, slices.Concat(n.diskArguments("journal"), n.args)...)
		if n.w.quorumCommit {
			argv = append(argv, "-min", "2", "-quorum-commit")
		} else if n.w.defaultFloor {
			argv = append(argv, "-min", "0")
		}
		if n.w.tables {
			argv = append(argv, "-tables")
		}
		if n.w.second && n.group == n.w.groups[0] {
			argv = append(argv, "-downstream", n.w.groups[1].name)
		}
		return n.startChild(spec(n.host, argv, log), func(e ledger.Event) { n.setStatus(e.Status) })
	default:
		history := &cluster.Ledger{Client: fmt.Sprintf("%s%d", n.host, n.started)}
		n.w.mu.Lock()
		n.ledger = history
		n.group.ledgers = append(n.group.ledgers, history)
		n.w.mu.Unlock()
		argv = append(argv, binary("ledger"), "client", "-etcd", n.w.endpoints(), "-via", n.w.net.via(n.host),
			"-group", n.group.name, "-name", history.Client)
		if n.host == seededHost {
			argv = append(argv, "-seeds", n.group.seeds())
		}
		return n.startChild(spec(history.Client, append(argv, n.args...), log), func(e ledger.Event) {
			n.w.mu.Lock()
			defer n.w.mu.Unlock()
			if e.Call != nil {
				history.Calls = append(history.Calls, *e.Call)
			}
			if e.Read != nil {
				n.reads = append(n.reads, *e.Read)
			}
			if e.Received != nil {
				history.Received = append(history.Received, *e.Received)
			}
		})
	}
	return err
}

// startChild starts a ledger process.
func (n *node) startChild(s process.Spec, onEvent func(ledger.Event)) error {
	p, err := process.StartChild[ledger.Command](s, onEvent)
	if err == nil {
		n.process = p.Process
		n.child = p
	}
	return err
}

func spec(name string, argv []string, log *os.File) process.Spec {
	return process.Spec{Name: name, Program: argv[0], Args: argv[1:], Stderr: log}
}

func (n *node) setStatus(s *replica.Status) {
	if s != nil {
		n.w.mu.Lock()
		n.status = *s
		n.wasPrimary = n.wasPrimary || s.Role == replica.RolePrimary
		n.w.mu.Unlock()
	}
}

// forgetRoles forgets the roles that a replica had before its present one.
func (n *node) forgetRoles() {
	n.w.mu.Lock()
	defer n.w.mu.Unlock()
	n.wasPrimary = n.status.Role == replica.RolePrimary
}

func (n *node) lastStatus() replica.Status {
	n.w.mu.Lock()
	defer n.w.mu.Unlock()
	return n.status
}

// start launches the process, waits for it and, on a client, starts the load.
func (n *node) start(ctx context.Context) error {
	if err := n.launch(); err != nil {
		return err
	}
	if err := n.process.AwaitStart(ctx, recoveryTimeout); err != nil {
		return err
	}
	if n.isClient() {
		return n.load(ctx, n.w.rng)
	}
	return nil
}

// kill sends SIGKILL and waits for the process to exit.
func (n *node) kill() {
	n.process.KillAndWait()
	n.process = nil
	n.child = nil
	n.stopped = false
	n.clockSkewed = false
	n.w.mu.Lock()
	defer n.w.mu.Unlock()
	n.status = replica.Status{}
	if n.isClient() {
		n.ledger.Killed = true
		n.ledger.LossAllowed = n.w.level < understudy.Stable
	}
}

func (n *node) stop() error {
	if n.stopped {
		return nil
	}
	n.stopped = true
	err := n.process.Stop()
	if n.failed() {
		return nil
	}
	return err
}

func (n *node) resume() error {
	if !n.stopped {
		return nil
	}
	n.stopped = false
	err := n.process.Continue()
	if n.failed() {
		return nil
	}
	return err
}

// stepClock sets the offset of the process's wall clock.
func (n *node) stepClock(ctx context.Context, off time.Duration) error {
	return n.command(ctx, ledger.Command{Do: ledger.DoClock, Offset: off})
}

// isRunning reports whether the process is alive and not suspended.
func (n *node) isRunning() bool { return n.process != nil && !n.stopped && !n.failed() }

// describe formats each replica's last status. It requires mu.
func (w *world) describe() string {
	var b strings.Builder
	for _, r := range w.replicas {
		fmt.Fprintf(&b, "%s %+v; ", r.host, r.status)
	}
	return b.String()
}

// load starts a random workload on a client.
func (n *node) load(ctx context.Context, rng *rand.Rand) error {
	l := drawLoad(rng)
	if n.w.tables {
		l.Transfer = 8
	}
	return n.command(ctx, ledger.Command{Do: ledger.DoLoad, Load: &l})
}

func (n *node) command(ctx context.Context, c ledger.Command) error {
	ctx, cancel := context.WithTimeoutCause(ctx, recoveryTimeout, errors.New("command timed out"))
	defer cancel()
	_, err := n.child.Call(ctx, c)
	return err
}
