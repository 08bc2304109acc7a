//go:build unix

package cluster

import (
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/test/harness/ledger"
	"github.com/understudy-rpc/understudy/transport"
)

// Steady is a light load for a two-core machine, with deadlines that only a hang exceeds.
var Steady = ledger.Load{Callers: 4, Pause: 10 * time.Millisecond, Deadline: 20 * time.Second}

// Client controls a client process and records its calls.
type Client struct {
	Name string

	c        *Cluster
	process  *ledger.Process
	killed   bool
	finished bool
	started  uint64

	// Guarded by Cluster.mu:
	calls    []ledger.Call
	received []ledger.Received
}

// StartClient starts an idle client process with the given extra arguments.
func (c *Cluster) StartClient(name string, args ...string) *Client {
	c.t.Helper()
	x := &Client{Name: name, c: c}
	args = append([]string{"client", "-etcd", c.Endpoints(), "-name", name}, args...)
	x.process = c.launch(name, args, func(e ledger.Event) {
		if e.Call != nil {
			c.broadcast(func() { x.calls = append(x.calls, *e.Call) })
		}
		if e.Received != nil {
			c.broadcast(func() { x.received = append(x.received, *e.Received) })
		}
	})
	c.clients = append(c.clients, x)
	return x
}

func (x *Client) command(cmd ledger.Command) ledger.Event {
	x.c.t.Helper()
	e, err := x.process.Call(x.c.ctx, cmd)
	if err != nil {
		x.c.failTimeout(err.Error())
	}
	return e
}

// Load starts callers, which run until Idle or until each has made l.Calls calls.
func (x *Client) Load(l ledger.Load) {
	x.c.t.Helper()
	x.command(ledger.Command{Do: ledger.DoLoad, Load: &l})
}

// accepted returns the number of successful calls reported so far.
func (x *Client) accepted() (n int) {
	for _, call := range x.Calls() {
		if call.Code == codes.OK {
			n++
		}
	}
	return n
}

// Await waits until the given number of additional calls have succeeded.
func (x *Client) Await(further int) {
	x.c.t.Helper()
	x.command(ledger.Command{Do: ledger.DoAccepted, Count: uint64(x.accepted() + further)})
}

// AwaitHeld waits until r has executed the given number of calls whose replies the client has not
// yet accepted.
func (x *Client) AwaitHeld(r *Replica, calls int) {
	x.c.t.Helper()
	for tick := time.Tick(20 * time.Millisecond); ; {
		executed := 0
		for _, e := range r.Dump().Entries {
			if e.Client == x.Name {
				executed++
			}
		}
		if executed-x.accepted() >= calls {
			return
		}
		select {
		case <-tick:
		case <-x.c.ctx.Done():
			x.c.failTimeout(x.Name + "'s replies are stalled")
		}
	}
}

// AwaitFailed waits until the given number of additional calls have failed.
func (x *Client) AwaitFailed(further int) {
	x.c.t.Helper()
	failed := func() (n int) {
		for _, call := range x.calls {
			if call.Code != codes.OK {
				n++
			}
		}
		return n
	}
	x.c.mu.Lock()
	want := failed() + further
	x.c.mu.Unlock()
	x.c.await(x.Name+"'s calls fail", func() bool { return failed() >= want })
}

// Idle stops the callers until the next Load, and waits for calls in flight.
func (x *Client) Idle() {
	x.c.t.Helper()
	x.started = x.command(ledger.Command{Do: ledger.DoDrain}).Calls
	x.c.await(x.Name+"'s ledger", func() bool { return len(x.calls) == int(x.started) })
}

// Finish is like Idle, but the client must not be loaded again.
func (x *Client) Finish() {
	x.c.t.Helper()
	x.Idle()
	x.finished = true
}

// Route redirects the client's future dials from each key of routes to its value. An empty value
// makes the dial fail. Open connections are unaffected.
func (x *Client) Route(routes map[string]string) {
	x.c.t.Helper()
	x.command(ledger.Command{Do: ledger.DoRoute, Routes: routes})
}

// HalfOpen permanently drops all traffic on the client's open connections to replicas. It returns
// the time of the fault.
func (x *Client) HalfOpen() time.Duration {
	x.c.t.Helper()
	at := x.c.record("client %s's connections are half-open", x.Name)
	x.command(ledger.Command{Do: ledger.DoHalfOpen})
	return at
}

// Stop sends SIGSTOP and waits until the process is suspended.
func (x *Client) Stop() {
	x.c.t.Helper()
	x.c.record("client %s is stopped", x.Name)
	if err := x.process.Stop(); err != nil {
		x.c.t.Fatal(err)
	}
}

// Continue sends SIGCONT.
func (x *Client) Continue() {
	x.c.t.Helper()
	x.c.record("client %s is resumed", x.Name)
	if err := x.process.Continue(); err != nil {
		x.c.t.Fatal(err)
	}
}

// Stats returns the client's transport statistics.
func (x *Client) Stats() transport.Stats {
	x.c.t.Helper()
	return *x.command(ledger.Command{Do: ledger.DoStats}).Stats
}

// Kill sends SIGKILL, waits for the process to exit and returns the time of the fault.
func (x *Client) Kill() time.Duration {
	x.c.t.Helper()
	at := x.c.record("client %s is killed", x.Name)
	x.process.KillAndWait()
	x.killed = true
	return at
}

// Calls returns a copy of the calls completed so far.
func (x *Client) Calls() []ledger.Call {
	x.c.mu.Lock()
	defer x.c.mu.Unlock()
	return append([]ledger.Call(nil), x.calls...)
}

// Received returns a copy of the chat lines received so far.
func (x *Client) Received() []ledger.Received {
	x.c.mu.Lock()
	defer x.c.mu.Unlock()
	return append([]ledger.Received(nil), x.received...)
}
