//go:build unix

package cluster

import (
	"fmt"
	"net"
	"os"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// Replica controls the successive processes of one named replica.
type Replica struct {
	Name string

	c        *Cluster
	args     []string
	peerPort string          // reused across restarts
	process  *ledger.Process // nil while not running; written with Cluster.mu held
	stopped  bool

	// Guarded by Cluster.mu:
	addr      string
	status    replica.Status
	failovers []replica.Failover
}

// StartReplica starts a replica process with the given extra arguments.
func (c *Cluster) StartReplica(name string, args ...string) *Replica {
	c.t.Helper()
	r := &Replica{Name: name, c: c, args: append([]string{"-level", c.level.String()}, args...)}
	r.peerPort = c.freePort()
	c.mu.Lock()
	c.replicas = append(c.replicas, r)
	c.mu.Unlock()
	r.Start()
	return r
}

// StartReplicaOnFixedPort is like StartReplica, but also keeps the client port across restarts.
func (c *Cluster) StartReplicaOnFixedPort(name string) *Replica {
	c.t.Helper()
	return c.StartReplica(name, "-port", c.freePort())
}

func (c *Cluster) freePort() string {
	c.t.Helper()
	addr, err := process.FreeAddr()
	if err != nil {
		c.t.Fatal(err)
	}
	_, port, _ := net.SplitHostPort(addr)
	return port
}

// Replica returns a replica that was started.
func (c *Cluster) Replica(name string) *Replica {
	c.t.Helper()
	for _, r := range c.replicas {
		if r.Name == name {
			return r
		}
	}
	c.t.Fatalf("there is no replica %s", name)
	return nil
}

// Start starts a new process for the replica. The previous one must have been killed or terminated.
func (r *Replica) Start() {
	r.c.t.Helper()
	if r.process != nil {
		r.c.t.Fatalf("%s is already running", r.Name)
	}
	p := r.start()
	r.c.broadcast(func() {
		r.process = p
		r.stopped = false
	})
	r.c.await(r.Name+" listens", func() bool { return r.addr != "" || p.Exited() })
	if p.Exited() {
		r.c.t.Fatalf("%s exited during startup: %v\n%s", r.Name, p.Err, r.Log())
	}
}

// StartWith is like Start, but adds arguments to this and all later starts.
func (r *Replica) StartWith(args ...string) {
	r.c.t.Helper()
	r.args = append(r.args, args...)
	r.Start()
}

func (r *Replica) start() *ledger.Process {
	r.c.t.Helper()
	r.c.mu.Lock()
	r.addr = ""
	r.status = replica.Status{}
	r.c.mu.Unlock()
	r.c.record("%s is started", r.Name)
	p := r.c.launch(r.Name, r.arguments(r.peerPort), r.handleEvent)
	go func() {
		<-p.Done
		r.c.record("%s exited: %v", r.Name, p.Err)
	}()
	return p
}

func (r *Replica) arguments(peerPort string) []string {
	return append([]string{
		"replica", "-etcd", r.c.Endpoints(), "-name", r.Name, "-peer-port", peerPort,
	}, r.args...)
}

func (r *Replica) handleEvent(e ledger.Event) {
	r.c.broadcast(func() {
		switch {
		case e.Addr != "":
			r.addr = e.Addr
		case e.Status != nil:
			r.status = *e.Status
		case e.Failover != nil:
			r.failovers = append(r.failovers, *e.Failover)
		}
	})
}

// RunDuplicate runs a second process with the same name on other ports until it exits, and returns
// its log and exit error.
func (r *Replica) RunDuplicate() (log string, err error) {
	r.c.t.Helper()
	duplicate := r.StartExtra("duplicate", r.arguments("0")...)
	defer duplicate.Kill()
	select {
	case <-duplicate.process.Done:
	case <-r.c.ctx.Done():
		r.c.failTimeout("the duplicate replica exits")
	}
	return duplicate.Log(), duplicate.process.Err
}

// An Extra is a replica process that must not become a member of the cluster's group.
type Extra struct {
	c       *Cluster
	name    string
	process *ledger.Process
	status  replica.Status // guarded by Cluster.mu
}

// StartExtra starts an Extra with exactly these arguments. Its log is named <replica>-<suffix>.
func (r *Replica) StartExtra(suffix string, args ...string) *Extra {
	r.c.t.Helper()
	o := &Extra{c: r.c, name: r.Name + "-" + suffix}
	r.c.record("%s is started", o.name)
	o.process = r.c.launch(o.name, args, func(e ledger.Event) {
		if e.Status != nil {
			r.c.broadcast(func() { o.status = *e.Status })
		}
	})
	r.c.extras = append(r.c.extras, o)
	return o
}

// StartDuplicate starts a second process with the same name on other ports, with extra arguments.
func (r *Replica) StartDuplicate(suffix string, args ...string) *Extra {
	r.c.t.Helper()
	return r.StartExtra(suffix, append(r.arguments("0"), args...)...)
}

// StartForeign starts a replica of another group with r's name and ports. r must not be running.
func (r *Replica) StartForeign(group string) *Extra {
	r.c.t.Helper()
	return r.StartExtra(group, append(r.arguments(r.peerPort), "-group", group)...)
}

// Kill sends SIGKILL and waits for the process to exit.
func (x *Extra) Kill() { x.process.KillAndWait() }

// Log returns the process's log so far.
func (x *Extra) Log() string { return x.c.log(x.name) }

// AwaitRole waits until the process reports the given role.
func (x *Extra) AwaitRole(role replica.Role) {
	x.c.t.Helper()
	x.c.await(fmt.Sprintf("%s is %s", x.name, role), func() bool { return x.status.Role == role })
}

// Role returns the role that the process last reported.
func (x *Extra) Role() replica.Role {
	x.c.mu.Lock()
	defer x.c.mu.Unlock()
	return x.status.Role
}

// Executed returns the number of calls that the process has executed.
func (x *Extra) Executed() int {
	x.c.t.Helper()
	e, err := x.process.Call(x.c.ctx, ledger.Command{Do: ledger.DoDump})
	if err != nil {
		x.c.t.Fatal(err)
	}
	return len(e.Dump.Entries)
}

// Log returns the combined log of the replica's processes.
func (r *Replica) Log() string { return r.c.log(r.Name) }

func (c *Cluster) log(name string) string {
	text, err := os.ReadFile(c.logPath(name))
	if err != nil {
		return err.Error()
	}
	return string(text)
}

// AwaitLog waits until the replica has logged this text.
func (r *Replica) AwaitLog(text string) {
	r.c.t.Helper()
	for tick := time.Tick(10 * time.Millisecond); !strings.Contains(r.Log(), text); {
		select {
		case <-tick:
		case <-r.c.ctx.Done():
			r.c.failTimeout(fmt.Sprintf("%s logs %q", r.Name, text))
		}
	}
}

// Addr returns the address at which the current process serves clients.
func (r *Replica) Addr() string {
	r.c.mu.Lock()
	defer r.c.mu.Unlock()
	return r.addr
}

// Epoch returns the epoch that the replica last reported.
func (r *Replica) Epoch() uint64 { return r.Status().Epoch }

// Status returns the status that the replica last reported.
func (r *Replica) Status() replica.Status {
	r.c.mu.Lock()
	defer r.c.mu.Unlock()
	return r.status
}

// Failovers returns the takeovers performed by the replica's processes.
func (r *Replica) Failovers() []replica.Failover {
	r.c.mu.Lock()
	defer r.c.mu.Unlock()
	return r.failovers
}

// AwaitRole waits until the replica reports the role in an epoch later than the given one.
func (r *Replica) AwaitRole(role replica.Role, above uint64) {
	r.c.t.Helper()
	r.c.await(fmt.Sprintf("%s is %s in an epoch above %d", r.Name, role, above), func() bool {
		return r.status.Role == role && r.status.Epoch > above
	})
}

// AwaitStoreError waits until the replica reports that etcd's data is stale.
func (r *Replica) AwaitStoreError() {
	r.c.t.Helper()
	r.c.await(r.Name+" reports stale etcd data", func() bool { return r.status.StoreError != "" })
}

// Kill sends SIGKILL, waits for the process to exit and returns the time of the fault.
func (r *Replica) Kill() time.Duration {
	r.c.t.Helper()
	if r.process == nil {
		r.c.t.Fatalf("%s is not running", r.Name)
	}
	at := r.c.record("%s is killed", r.Name)
	r.process.KillAndWait()
	r.c.broadcast(func() {
		r.process = nil
		r.stopped = false
		r.status = replica.Status{}
	})
	return at
}

// Terminate sends SIGTERM and waits for the graceful shutdown. It returns its start and duration.
func (r *Replica) Terminate() (at, took time.Duration) {
	r.c.t.Helper()
	at = r.c.record("%s is terminated", r.Name)
	if err := r.process.Terminate(); err != nil {
		r.c.t.Fatal(err)
	}
	select {
	case <-r.process.Done:
	case <-r.c.ctx.Done():
		r.c.failTimeout(r.Name + " exits")
	}
	took = process.Now() - at
	if err := r.process.Err; err != nil {
		r.c.t.Errorf("%s exited with %v after SIGTERM, want success", r.Name, err)
	}
	r.c.broadcast(func() {
		r.process = nil
		r.stopped = false
		r.status = replica.Status{}
	})
	return at, took
}

// Stop sends SIGSTOP, waits until the process is suspended and returns the time of the fault.
func (r *Replica) Stop() time.Duration {
	r.c.t.Helper()
	at := r.c.record("%s is stopped", r.Name)
	if err := r.process.Stop(); err != nil {
		r.c.t.Fatal(err)
	}
	r.c.broadcast(func() { r.stopped = true })
	return at
}

// Continue sends SIGCONT and returns the time at which it did so.
func (r *Replica) Continue() time.Duration {
	r.c.t.Helper()
	at := r.c.record("%s is resumed", r.Name)
	if err := r.process.Continue(); err != nil {
		r.c.t.Fatal(err)
	}
	r.c.broadcast(func() { r.stopped = false })
	return at
}

// Dump fetches the replica's state.
func (r *Replica) Dump() ledger.Dump {
	r.c.t.Helper()
	e, err := r.process.Call(r.c.ctx, ledger.Command{Do: ledger.DoDump})
	if err != nil {
		r.c.t.Fatal(err)
	}
	return *e.Dump
}

// awaitExecuted waits until the replica has executed count turns, and returns the actual number.
func (r *Replica) awaitExecuted(count uint64) uint64 {
	r.c.t.Helper()
	e, err := r.process.Call(r.c.ctx, ledger.Command{Do: ledger.DoExecuted, Count: count})
	if err != nil {
		r.c.failTimeout(err.Error())
	}
	return e.Status.Executed
}

// Inspect fetches the replica's current status and the size of its live heap in bytes.
func (r *Replica) Inspect() (_ replica.Status, heap uint64) {
	r.c.t.Helper()
	e, err := r.process.Call(r.c.ctx, ledger.Command{Do: ledger.DoExecuted})
	if err != nil {
		r.c.failTimeout(err.Error())
	}
	return *e.Status, e.Heap
}

// PeerAddr returns the address at which the replica serves other replicas.
func (r *Replica) PeerAddr() string { return net.JoinHostPort("127.0.0.1", r.peerPort) }
