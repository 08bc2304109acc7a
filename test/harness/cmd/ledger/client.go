package main

import (
	"context"
	"fmt"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
	"github.com/understudy-rpc/understudy/transport"
)

// client is the state of a client process, which generates load on one gRPC connection.
type client struct {
	name    string
	conn    *grpc.ClientConn
	monitor transport.Monitor
	link    *ledger.Link
	direct  netfault.Dialer
	dialled netfault.ConnSet
	callers sync.WaitGroup

	mu       sync.Mutex // guards the fields below
	routes   map[string]string
	started  uint64
	members  uint64 // number of chat streams opened
	accepted uint64
	draining chan struct{} // closed to stop the callers
	progress chan struct{} // closed and replaced when a call succeeds
}

func newClient(name, relay string, link *ledger.Link) *client {
	return &client{name: name, link: link, direct: netfault.Via(relay),
		draining: make(chan struct{}), progress: make(chan struct{})}
}

// dial connects to addr, applying the routes set by DoRoute.
func (c *client) dial(ctx context.Context, addr string) (net.Conn, error) {
	c.mu.Lock()
	to, routed := c.routes[addr]
	c.mu.Unlock()
	if !routed {
		to = addr
	}
	if to == "" {
		return nil, fmt.Errorf("route to %s is blocked by the test", addr)
	}
	return c.dialled.Track(c.direct)(ctx, to)
}

func (c *client) handle(ctx context.Context, cmd ledger.Command) (ledger.Event, error) {
	switch cmd.Do {
	case ledger.DoLoad:
		c.mu.Lock()
		defer c.mu.Unlock()
		select {
		case <-c.draining: // restarting after a drain
			c.draining = make(chan struct{})
		default:
		}
		draining := c.draining
		for range cmd.Load.Callers {
			c.callers.Go(func() { c.callLoop(*cmd.Load, draining) })
		}
		for range cmd.Load.Chats {
			c.callers.Go(func() { c.chatLoop(*cmd.Load, draining) })
		}
		return ledger.Event{}, nil
	case ledger.DoAccepted:
		return c.awaitAccepted(ctx, cmd.Count)
	case ledger.DoDrain:
		c.mu.Lock()
		select {
		case <-c.draining:
		default:
			close(c.draining)
		}
		c.mu.Unlock()
		c.callers.Wait()
		c.mu.Lock()
		defer c.mu.Unlock()
		return ledger.Event{Calls: c.started}, nil
	case ledger.DoRoute:
		c.mu.Lock()
		defer c.mu.Unlock()
		c.routes = cmd.Routes
		return ledger.Event{}, nil
	case ledger.DoHalfOpen:
		c.dialled.HalfOpen()
		return ledger.Event{}, nil
	case ledger.DoStats:
		s := c.monitor.Stats()
		return ledger.Event{Stats: &s}, nil
	}
	if cmd.Do == ledger.DoClock {
		return handleClock(cmd)
	}
	return ledger.Event{}, process.Unknown(cmd)
}

func (c *client) awaitAccepted(ctx context.Context, count uint64) (ledger.Event, error) {
	for {
		c.mu.Lock()
		accepted := c.accepted
		progress := c.progress
		c.mu.Unlock()
		if accepted >= count {
			return ledger.Event{}, nil
		}
		select {
		case <-progress:
		case <-ctx.Done():
			return ledger.Event{}, fmt.Errorf("%d calls succeeded, want %d", accepted, count)
		}
	}
}

// callLoop makes sequential calls and reports each result.
func (c *client) callLoop(load ledger.Load, draining <-chan struct{}) {
	calls := ledger.NewClient(c.conn)
	padding := load.Payload()
	for made := 0; load.Calls == 0 || made < load.Calls; made++ {
		select {
		case <-draining:
			return
		case <-time.After(load.Pause):
		}
		var call ledger.Call
		var event ledger.Event
		var err error
		ctx, cancel := context.WithTimeout(context.Background(), load.Deadline)
		call.Start = process.Now()
		if load.Reads {
			event.Read = &call
			call.Position, err = calls.Length(ctx)
		} else {
			event.Call, call.Call = &call, c.countStarted()
			payload := ""
			if made%max(load.PadEvery, 1) == 0 {
				payload = padding
			}
			call.Position, err = calls.Append(ctx, ledger.Entry{Client: c.name, Call: call.Call}, payload)
		}
		call.End = process.Now()
		cancel()
		if err != nil {
			call.Code, call.Text = status.Code(err), err.Error()
		}
		// Report before the next call, so that the result is checked even if this process is
		// killed.
		c.link.Notify(event)
		if call.Code == codes.OK {
			c.countAccepted()
		}
		if call.Code == codes.OK && !load.Reads && load.Transfer > 0 && made%load.Transfer == 0 {
			ctx, cancel := context.WithTimeout(context.Background(), load.Deadline)
			_ = calls.Transfer(ctx) // the balances show whether it was atomic
			cancel()
		}
	}
}

// countStarted returns the number of a new call.
func (c *client) countStarted() uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.started++
	return c.started
}

// countAccepted counts a successful call and wakes awaitAccepted.
func (c *client) countAccepted() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.accepted++
	close(c.progress)
	c.progress = make(chan struct{})
}
