//go:build unix

// Package cluster runs etcd and the ledger service's replicas and clients as processes that a test
// can kill, suspend and restart. At the end it checks the replication guarantees.
//
//	c := cluster.New(t, understudy.Stable)
//	c.StartReplicas("a", "b", "c")
//	x := c.StartClient("x")
//	x.Load(cluster.Steady)
//	p := c.Primary()
//	p.Kill()
//	c.AwaitPrimary(p.Epoch())
//	p.Start()
//	c.Finish().NoneFailed()
//
// A suite that has a service of its own uses a [Launcher] instead.
//
// All waits are bounded by a per-test timeout. No process outlives the test.
package cluster

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/etcdproc"
)

// Timeout bounds the lifetime of a Cluster. A wait that exceeds it fails the test.
var Timeout = 60 * time.Second

const group = "journal"

// LogsVariable is the environment variable that names a directory for process logs, with one
// subdirectory per test. If it is unset, logs are temporary. A failed test prints their tails.
const LogsVariable = "UNDERSTUDY_E2E_LOGS"

// Cluster is one group with its clients and etcd. Its methods must be called from the test's
// goroutine, and fail the test on error.
type Cluster struct {
	Etcd  *etcdproc.Server   // the first etcd node
	Etcds []*etcdproc.Server // all etcd nodes; usually one

	t      *testing.T
	ctx    context.Context
	level  understudy.Level
	binary string
	logs   string
	etcd   *clientv3.Client
	store  election.Election

	replicas []*Replica
	clients  []*Client
	extras   []*Extra

	mu      sync.Mutex    // guards the fields below and marked fields of Replica, Client and Extra
	changed chan struct{} // closed and replaced on every change
	faults  []fault
}

// A fault is an entry in the timeline that is printed on a timeout.
type fault struct {
	at   time.Duration
	what string
}

// New starts etcd for a group of the given level. All processes are killed when the test ends.
func New(t *testing.T, level understudy.Level) *Cluster {
	t.Helper()
	return NewOn(t, level, etcdproc.Start(t))
}

// NewOn is like New, but uses the given etcd nodes.
func NewOn(t *testing.T, level understudy.Level, etcds ...*etcdproc.Server) *Cluster {
	t.Helper()
	binary, err := build() // before the timeout starts: with an empty cache this takes minutes
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeoutCause(context.Background(), Timeout, errors.New("test timed out"))
	c := &Cluster{Etcd: etcds[0], Etcds: etcds, t: t, ctx: ctx, level: level, changed: make(chan struct{})}
	c.binary = binary
	if dir := os.Getenv(LogsVariable); dir != "" {
		c.logs = filepath.Join(dir, strings.ReplaceAll(t.Name(), "/", "-"))
		if err := os.MkdirAll(c.logs, 0o755); err != nil {
			cancel()
			t.Fatal(err)
		}
	} else {
		c.logs = t.TempDir()
	}
	client, err := election.Dial(strings.Split(c.Endpoints(), ","), nil, "root", EtcdPassword)
	if err != nil {
		cancel()
		t.Fatal(err)
	}
	c.etcd = client
	c.store = election.NewEtcd(client, group)
	watched := make(chan struct{})
	go func() {
		defer close(watched)
		for range c.store.Watch(ctx) {
			c.broadcast(func() {})
		}
	}()
	t.Cleanup(func() {
		c.shutdown()
		cancel()
		<-watched
		c.closeStore(client)
	})
	return c
}

func (c *Cluster) closeStore(client *clientv3.Client) {
	if err := client.Close(); err != nil && !errors.Is(err, context.Canceled) {
		c.t.Errorf("closing etcd's client: %v", err)
	}
}

// shutdown kills every process and, if the test has failed, prints the tails of their logs.
func (c *Cluster) shutdown() {
	for _, r := range c.replicas {
		if r.process != nil {
			r.process.KillAndWait()
		}
	}
	for _, x := range c.clients {
		x.process.KillAndWait()
	}
	for _, o := range c.extras {
		o.Kill()
	}
	c.searchLogs()
	if c.t.Failed() {
		c.showLogs()
	}
}

// searchLogs fails the test if any log shows a data race, a panic or malformed output.
func (c *Cluster) searchLogs() {
	for _, path := range c.logFiles() {
		log, err := os.ReadFile(path)
		if err != nil {
			c.t.Error(err)
			continue
		}
		for _, bad := range []string{"WARNING: DATA RACE", "panic: ", "fatal error: ", "wrote a malformed event"} {
			if i := strings.Index(string(log), bad); i >= 0 {
				c.t.Errorf("%s: %.6000s", filepath.Base(path), log[i:])
			}
		}
	}
}

func (c *Cluster) logFiles() []string {
	files, err := filepath.Glob(filepath.Join(c.logs, "*.log"))
	if err != nil {
		c.t.Error(err)
	}
	return files
}

const logLines = 40 // lines printed per process

// showLogs prints the tail of each log, omitting goroutine dumps.
func (c *Cluster) showLogs() {
	for _, path := range c.logFiles() {
		log, err := os.ReadFile(path)
		if err != nil {
			continue
		}
		var lines []string
		inStackDump := false
		for line := range strings.Lines(string(log)) {
			inStackDump = strings.HasPrefix(line, "SIGQUIT") || inStackDump && !strings.HasPrefix(line, "time=")
			if !inStackDump {
				lines = append(lines, line)
			}
		}
		c.t.Logf("%s, the last of %d lines:\n%s", filepath.Base(path), len(lines),
			strings.Join(lines[max(0, len(lines)-logLines):], ""))
	}
}

const pollInterval = 200 * time.Millisecond

// broadcast runs change with mu held and wakes all waiters.
func (c *Cluster) broadcast(change func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change()
	close(c.changed)
	c.changed = make(chan struct{})
}

// await blocks until cond returns true. It calls cond with mu held after every change.
func (c *Cluster) await(what string, cond func() bool) {
	c.t.Helper()
	for {
		c.mu.Lock()
		ok := cond()
		changed := c.changed
		c.mu.Unlock()
		if ok {
			return
		}
		select {
		case <-changed:
		case <-time.After(pollInterval): // the etcd watch is unreliable after etcd's data is replaced
		case <-c.ctx.Done():
			c.failTimeout(what)
		}
	}
}

// Poll calls cond periodically until it returns true.
func (c *Cluster) Poll(what string, cond func() bool) {
	c.t.Helper()
	for ; !cond(); time.Sleep(pollInterval) {
		if c.ctx.Err() != nil {
			c.failTimeout(what)
		}
	}
}

// failTimeout fails the test and makes the replicas dump their goroutines to their logs.
func (c *Cluster) failTimeout(what string) {
	c.t.Helper()
	c.t.Errorf("timed out waiting for: %s\n%s", what, c.describe())
	for _, r := range c.replicas {
		if r.process != nil && !r.stopped {
			c.t.Logf("%s is %s", r.Name, r.process.State())
			r.process.Quit()
		}
	}
	c.t.FailNow()
}

// describe formats each replica's last status and the timeline of faults.
func (c *Cluster) describe() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	var b strings.Builder
	for _, r := range c.replicas {
		how := "killed"
		switch {
		case r.stopped:
			how = "stopped"
		case r.process != nil && r.process.Exited():
			how = fmt.Sprintf("exited unexpectedly (%v)", r.process.Err)
		case r.process != nil:
			how = "running"
		}
		fmt.Fprintf(&b, "%s: %s, %+v\n", r.Name, how, r.status)
	}
	for _, f := range c.faults {
		fmt.Fprintf(&b, "%v: %s\n", f.at, f.what)
	}
	return b.String()
}

// record adds a fault to the timeline and returns its time.
func (c *Cluster) record(format string, args ...any) time.Duration {
	f := fault{process.Now(), fmt.Sprintf(format, args...)}
	c.broadcast(func() { c.faults = append(c.faults, f) })
	return f.at
}

// Level returns the group's replication level.
func (c *Cluster) Level() understudy.Level { return c.level }

// Now reads the clock that timestamps calls and faults.
func (c *Cluster) Now() time.Duration { return process.Now() }

// Sleep waits for d, typically to let a fault persist.
func (c *Cluster) Sleep(d time.Duration) { time.Sleep(d) }

// StartReplicas starts the named replicas and waits until all are in sync. The first one creates
// the group.
func (c *Cluster) StartReplicas(names ...string) {
	c.t.Helper()
	for i, name := range names {
		c.StartReplica(name)
		if i == 0 {
			c.AwaitPrimary(0)
		}
	}
	c.AwaitInSync(names...)
}

// Primary returns the current primary, waiting for one if necessary.
func (c *Cluster) Primary() *Replica { return c.AwaitPrimary(0) }

// AwaitPrimary waits for a serving primary in an epoch later than the given one.
func (c *Cluster) AwaitPrimary(above uint64) *Replica {
	c.t.Helper()
	var primary *Replica
	c.await(fmt.Sprintf("a primary in an epoch above %d", above), func() bool {
		primary = c.currentPrimary()
		return primary != nil && primary.status.Epoch > above
	})
	return primary
}

// AwaitElected is like AwaitPrimary, but the replica may still be taking over.
func (c *Cluster) AwaitElected(above uint64) *Replica {
	c.t.Helper()
	var elected *Replica
	c.await(fmt.Sprintf("an election above epoch %d", above), func() bool {
		for _, r := range c.replicas {
			if r.process != nil && r.status.Epoch > above &&
				(r.status.Role == replica.RoleTakingOver || r.status.Role == replica.RolePrimary) {
				elected = r
			}
		}
		return elected != nil
	})
	return elected
}

// currentPrimary returns the running primary with the highest epoch, or nil. It requires mu.
func (c *Cluster) currentPrimary() *Replica {
	var primary *Replica
	for _, r := range c.replicas {
		if r.process != nil && !r.stopped && r.status.Role == replica.RolePrimary &&
			(primary == nil || r.status.Epoch > primary.status.Epoch) {
			primary = r
		}
	}
	return primary
}

// AwaitInSync waits until the in-sync set consists of exactly the current processes of the named
// replicas, with one as the primary and the others as its backups.
func (c *Cluster) AwaitInSync(names ...string) {
	c.t.Helper()
	names = slices.Sorted(slices.Values(names))
	c.await(fmt.Sprintf("%v in-sync", names), func() bool {
		primary := c.currentPrimary()
		if primary == nil {
			return false
		}
		for _, r := range c.replicas {
			if !slices.Contains(names, r.Name) || r == primary {
				continue
			}
			if r.process == nil || r.stopped || r.status.Role != replica.RoleBackup ||
				r.status.Epoch != primary.status.Epoch {
				return false
			}
		}
		return c.storeHasInSync(primary.status.Epoch, names)
	})
}

// storeHasInSync reports whether etcd lists exactly names as in sync and registered in epoch. A
// process registers before it becomes a backup, so the result cannot refer to its predecessor.
func (c *Cluster) storeHasInSync(epoch uint64, names []string) bool {
	ctx, cancel := context.WithTimeout(c.ctx, time.Second)
	defer cancel()
	s, err := c.store.Read(ctx)
	if err != nil || s.Epoch != epoch || len(s.InSync) != len(names) {
		return false
	}
	for i, m := range s.InSync {
		if r, ok := s.Replica(m.Name); m.Name != names[i] || !ok || r.Member != m {
			return false
		}
	}
	return true
}

// AwaitRegistered waits until exactly the named replicas are registered in etcd.
func (c *Cluster) AwaitRegistered(names ...string) {
	c.t.Helper()
	c.await(fmt.Sprintf("%v registered", names), func() bool {
		ctx, cancel := context.WithTimeout(c.ctx, time.Second)
		defer cancel()
		s, err := c.store.Read(ctx)
		if err != nil || len(s.Replicas) != len(names) {
			return false
		}
		return !slices.ContainsFunc(s.Replicas, func(r election.Replica) bool {
			return !slices.Contains(names, r.Name)
		})
	})
}
