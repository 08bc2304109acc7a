// Package netfault injects faults and latency into TCP connections, for tests and benchmarks.
//
// A [Proxy] forwards connections between processes over a [Link], which can stall, reset or
// blackhole them. [Delay] and [ConnSet] wrap connections inside a process, without an extra hop.
package netfault

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
)

// A Link forwards connections from clients to servers and applies faults to all of them. The zero
// value is a healthy link. Its methods are safe for concurrent use.
type Link struct {
	// Wrap, if set, wraps both ends of each connection. It must be set before the link is used.
	Wrap func(client, server net.Conn) (net.Conn, net.Conn)

	mu       sync.Mutex // guards the fields below
	stalled  direction
	resumed  chan struct{} // closed when the current stall ends
	refusing bool
	conns    map[*forwarded]struct{}
}

// direction is a set of directions of a link.
type direction uint8

const (
	requests direction = 1 << iota // client to server
	replies                        // server to client
)

// forwarded is one connection through a link.
type forwarded struct {
	cancel   context.CancelFunc
	sockets  []net.Conn // the client's and, once dialed, the server's; guarded by Link.mu
	halfOpen atomic.Bool
}

// Stall holds back all traffic until Resume. Connections stay open and no data is lost. New
// connections are accepted, but do not reach the server while either direction is stalled.
func (l *Link) Stall() { l.stall(requests | replies) }

// StallRequests is like Stall, but only for traffic from clients.
func (l *Link) StallRequests() { l.stall(requests) }

// StallReplies is like Stall, but only for traffic from servers.
func (l *Link) StallReplies() { l.stall(replies) }

func (l *Link) stall(d direction) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.stalled == 0 {
		l.resumed = make(chan struct{})
	}
	l.stalled |= d
}

// Resume ends a stall in both directions.
func (l *Link) Resume() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.stalled != 0 {
		close(l.resumed)
	}
	l.stalled = 0
}

// Refuse closes new connections immediately, until Heal. Open connections are unaffected.
func (l *Link) Refuse() { l.setRefusing(true) }

// Partition closes all open connections and refuses new ones until Heal.
func (l *Link) Partition() {
	l.Refuse()
	l.forEach((*forwarded).closeSockets)
}

// Heal undoes Refuse and Partition.
func (l *Link) Heal() { l.setRefusing(false) }

func (l *Link) setRefusing(refusing bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.refusing = refusing
}

// Reset aborts all open connections with a TCP reset at both ends. Data in flight is lost.
func (l *Link) Reset() {
	l.forEach(func(c *forwarded) {
		for _, s := range c.sockets {
			_ = s.(*net.TCPConn).SetLinger(0) // fails only if the socket is already closed
		}
		c.closeSockets()
	})
}

// HalfOpen permanently discards all traffic on the open connections, so that neither end even
// notices when the other closes. New connections are unaffected.
func (l *Link) HalfOpen() { l.forEach(func(c *forwarded) { c.halfOpen.Store(true) }) }

func (l *Link) forEach(f func(*forwarded)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for c := range l.conns {
		f(c)
	}
}

// closeSockets closes both ends of c. The caller must hold Link.mu.
func (c *forwarded) closeSockets() {
	for _, s := range c.sockets {
		s.Close()
	}
	c.cancel()
}

// forward connects client to target and copies data until both directions end or ctx is done.
func (l *Link) forward(ctx context.Context, client net.Conn, target string) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	// Close through the wrappers, if any, so that they can flush delayed data.
	defer func() { client.Close() }()
	c := &forwarded{cancel: cancel}
	defer l.remove(c)
	if !l.add(c, client) || !l.awaitResume(ctx, requests|replies) {
		return
	}
	server, err := DialTCP(ctx, target)
	if err != nil {
		return
	}
	defer func() { server.Close() }()
	stop := closeWhenDone(ctx, server)
	defer stop()
	if !l.add(c, server) {
		return
	}
	if l.Wrap != nil {
		client, server = l.Wrap(client, server)
	}
	var copying sync.WaitGroup
	copying.Go(func() { l.copy(ctx, c, client, server, replies) })
	l.copy(ctx, c, server, client, requests)
	copying.Wait()
}

// add registers a socket of c. It returns false if the link refuses new connections.
func (l *Link) add(c *forwarded, socket net.Conn) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.conns == nil {
		l.conns = map[*forwarded]struct{}{}
	}
	l.conns[c] = struct{}{}
	c.sockets = append(c.sockets, socket)
	return !l.refusing
}

func (l *Link) remove(c *forwarded) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.conns, c)
}

// awaitResume blocks while any direction in d is stalled. It returns false if ctx is done first.
func (l *Link) awaitResume(ctx context.Context, d direction) bool {
	l.mu.Lock()
	stalled := l.stalled&d != 0
	resumed := l.resumed
	l.mu.Unlock()
	if !stalled {
		return true
	}
	select {
	case <-resumed:
		return true
	case <-ctx.Done():
		return false
	}
}

// copy forwards one direction of c, including the end of the stream.
func (l *Link) copy(ctx context.Context, c *forwarded, dst, src net.Conn, d direction) {
	buf := make([]byte, 32<<10)
	for {
		n, err := src.Read(buf)
		if !l.awaitResume(ctx, d) {
			break
		}
		if n > 0 && !c.halfOpen.Load() {
			if _, err := dst.Write(buf[:n]); err != nil {
				break
			}
		}
		if err != nil {
			break
		}
	}
	if !c.halfOpen.Load() {
		dst.Close()
	}
}
